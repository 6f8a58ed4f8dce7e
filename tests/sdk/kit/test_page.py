"""Runs the examples of the test kit's guide in a standalone user project."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from holdfast_common.protocol.installation import install_command

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "guide" / "test-kit.md").read_text()

TENANTS = """
import os
import pytest
import holdfast.sync

keys = []

@pytest.mark.parametrize("number", range(4))
def test_nothing_is_left_of_the_last_test(holdfast_tenant, holdfast_cluster, number):
    with open("pids", "a") as pids:
        print(*holdfast_cluster.pids.values(), file=pids)
    assert holdfast.sync.connect().try_lock("left behind", renew=False)
    if keys:
        with pytest.raises(holdfast.Unauthenticated):
            holdfast.sync.connect(api_key=keys.pop())
    keys.append(holdfast_tenant.api_key)
    assert holdfast_tenant.api_key not in repr(holdfast_tenant)

def test_the_environment_is_restored():
    assert os.environ["HOLDFAST_API_KEY"] == "hf_before"
"""

BASE_PACKAGE = """
import sys
for name in ("pysyncobj", "uvloop", "uhashring", "grpc", "starlette", "typer", "opentelemetry", "pytest"):
    sys.modules[name] = None
import holdfast.sync, holdfast.testing
with holdfast.testing.SyncSimulation(), holdfast.sync.connect().lock("a") as lock:
    print(lock.held)
holdfast.testing.local_cluster()
"""


def python(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "HOLDFAST_"))}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "HOLDFAST_API_KEY": "hf_before"}
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=110, check=False
    )


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.long
def test_documented_examples_pass_and_leave_no_process(tmp_path: Path, workers: int) -> None:
    for program in re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL):
        (tmp_path / program.splitlines()[0].removeprefix("# ")).write_text(program)
    (tmp_path / "test_tenants.py").write_text(TENANTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings=error\nasyncio_default_fixture_loop_scope=function")
    spread = ["-p", "xdist", "-n", str(workers), "--dist", "each"] if workers else []
    result = python(tmp_path, "-m", "pytest", "-p", "asyncio", "--basetemp", "temporary", *spread)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f" {14 * (workers or 1)} passed" in result.stdout
    pids = set((tmp_path / "pids").read_text().split())
    assert len(pids) == 2 * (workers or 1)  # a node and a router
    assert not any(psutil.pid_exists(int(pid)) for pid in pids)


def test_base_package_can_simulate_and_says_which_extra_a_real_cluster_needs(tmp_path: Path) -> None:
    result = python(tmp_path, "-c", BASE_PACKAGE)
    assert result.stdout == "True\n", result.stderr
    assert result.stderr.endswith(f"{install_command('server')}\n")
