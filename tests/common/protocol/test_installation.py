"""Messages give a command that works for the way in which the package was installed."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import pytest

from holdfast_common.protocol.installation import compile_command, install_command

PIP = f"{shlex.quote(sys.executable)} -m pip install"
COMPILE = f"HOLDFAST_COMPILE=1 {PIP} --force-reinstall --no-deps --no-cache-dir"
IN_CHECKOUT = "  # in a checkout of Holdfast"
GIT = {"url": "https://git.example/locks", "vcs_info": {"vcs": "git", "commit_id": "abc"}}


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that writes the metadata that pip leaves behind."""

    def write(origin: object, record: str = "") -> None:
        folder = tmp_path / "holdfast_locks-9.dist-info"
        folder.mkdir()
        (folder / "RECORD").write_text(record)
        if origin is not None:
            (folder / "direct_url.json").write_text(json.dumps(origin))
        monkeypatch.syspath_prepend(tmp_path)

    return write


def test_git_installation_gets_commands_for_its_commit(install) -> None:
    install(GIT)
    assert install_command("cli") == f"{PIP} 'holdfast-locks[cli] @ git+https://git.example/locks@abc'"
    assert compile_command() == f"{COMPILE} 'holdfast-locks @ git+https://git.example/locks@abc'"


def test_checkout_path_is_decoded_and_quoted(install, tmp_path: Path) -> None:
    (checkout := tmp_path / "my locks").mkdir()
    install({"url": checkout.as_uri(), "dir_info": {}})
    assert install_command("cli") == f"{PIP} '{checkout}[cli]'"
    assert compile_command() == f"{COMPILE} '{checkout}'"


def test_environment_of_makefile_stays_editable(install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install({"url": tmp_path.as_uri(), "dir_info": {"editable": True}})
    monkeypatch.setattr(sys, "prefix", str(tmp_path / ".venv"))
    assert install_command("cli") == f"{PIP} -e '{tmp_path}[cli]'"
    assert compile_command() == f"make -C {tmp_path} compiled && export PYTHONPATH={tmp_path}/.venv/compiled-packages"


def test_wheel_provides_extras_but_cannot_be_compiled(install) -> None:
    install({"url": "https://files.example/locks.whl", "archive_info": {}})
    assert install_command("cli") == f"{PIP} 'holdfast-locks[cli] @ https://files.example/locks.whl'"
    assert compile_command() == f"{COMPILE} .{IN_CHECKOUT}"


@pytest.mark.parametrize("origin", [None, [], {"url": "file:///no/such/checkout", "dir_info": {"editable": True}}])
def test_unknown_or_deleted_source_is_replaced_by_a_checkout(install, origin: object) -> None:
    install(origin)
    assert install_command("cli") == f"{PIP} '.[cli]'{IN_CHECKOUT}"
    assert compile_command() == f"{COMPILE} .{IN_CHECKOUT}"


def test_checkout_that_cannot_be_examined_counts_as_deleted(install) -> None:
    """A name that is too long fails for root too, as a private folder does for a server's user."""
    install({"url": f"file:///{'x' * 300}/checkout", "dir_info": {}})
    assert compile_command() == f"{COMPILE} .{IN_CHECKOUT}"


def test_compiled_installation_stays_compiled(install) -> None:
    install(GIT, record="holdfast__mypyc.cpython-311-x86_64-linux-gnu.so,,\n")
    assert install_command("cli").startswith(f"HOLDFAST_COMPILE=1 {PIP} ")
    assert compile_command() == "unset HOLDFAST_PURE_PYTHON"


@pytest.mark.parametrize("has_pip", [False, True])
def test_environment_of_uv_gets_commands_of_uv(install, tmp_path: Path, monkeypatch, has_pip: bool) -> None:
    install(GIT)
    if has_pip:
        (tmp_path / "holdfast_locks-9.dist-info" / "INSTALLER").write_text("uv")
    else:
        monkeypatch.setitem(sys.modules, "pip", None)
    uv = f"uv pip install --python {shlex.quote(sys.executable)}"
    assert install_command("cli") == f"{uv} 'holdfast-locks[cli] @ git+https://git.example/locks@abc'"
    assert compile_command().startswith(f"HOLDFAST_COMPILE=1 {uv} --force-reinstall ")
