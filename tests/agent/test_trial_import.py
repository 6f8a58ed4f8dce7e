"""The import with which a reload checks the installed release."""

import sys

from holdfast_agent import reload


async def test_hung_import_is_abandoned(tmp_path, monkeypatch):
    (tmp_path / "holdfast.py").write_text("import time; time.sleep(600)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(reload, "IMPORT_S", 0.05)
    assert "took over" in await reload._try_imports()


async def test_missing_interpreter_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert "No such file" in await reload._try_imports()
