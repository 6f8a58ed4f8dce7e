"""The import with which a reload checks the installed release."""

import sys

from holdfast.agent import reload


async def test_release_with_the_earlier_module_paths_is_accepted(tmp_path, monkeypatch):
    for name in ("__init__.py", "cli/__init__.py", "cli/agent.py", "agent/__init__.py", "agent/reload.py"):
        module = tmp_path / "holdfast" / name
        module.parent.mkdir(exist_ok=True)
        module.touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert not await reload._try_imports()


async def test_hung_import_is_abandoned(tmp_path, monkeypatch):
    (tmp_path / "holdfast.py").write_text("import time; time.sleep(600)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(reload, "IMPORT_S", 0.05)
    assert "took over" in await reload._try_imports()


async def test_missing_interpreter_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert "No such file" in await reload._try_imports()
