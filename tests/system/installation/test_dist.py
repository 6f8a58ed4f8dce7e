"""Each file that ``make dist`` builds works outside the checkout. No other test compiles.

The tests share one environment, in which each installs its own package.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
import yaml

from holdfast.core import write_channel
from holdfast_router.dispatch import group
from holdfast_shard.machine.table import lock_table
from tests.support.optional import needs, require
from tests.support.sources import copy_checkout
from tests.system.released.checkout import require_commit

from .fresh import ROOT, TESTING, TIMEOUT_S, Fresh, run

pytestmark = pytest.mark.timeout(TIMEOUT_S)

ALIKE = (
    *(f"tests/shard/machine/handlers/test_{name}.py" for name in ("exactly_once", "by_token_and_session")),
    "tests/shard/machine/snapshots/test_restore.py",
    "tests/shard/machine/table/test_dismantling.py",
    *(f"tests/shard/raft/test_{name}.py" for name in ("host", "replication", "random_schedules")),
    "tests/shard/raft/test_journal.py::test_large_segments_are_copied_forward_incrementally",
    "tests/shard/machine/test_meta.py",
    "tests/common/protocol/test_turn.py",
    "tests/router/http/test_connection.py",
    *(f"tests/shard/node/{name}.py" for name in ("test_engine_loop", "cluster/test_peers", "serving/test_ticks")),
    "tests/system/released/test_logs.py",
    *(f"tests/sdk/test_{name}.py" for name in ("arguments", "blocks", "locks", "shared_objects", "telemetry")),
    "tests/sdk/core/test_listeners.py",
    "tests/agent/test_telemetry.py",
    *(f"tests/router/admission/test_{name}.py" for name in ("bucket", "rate_limiter")),
    *(f"tests/router/dispatch/test_{name}.py" for name in ("circuit_breaker", "group_dispatch", "fair_queue")),
    *(f"tests/router/dispatch/test_{name}.py" for name in ("concurrency_limit", "resend_budget")),
    *(f"tests/router/resp/test_{name}.py" for name in ("commands", "connection", "lua", "protocol")),
    *(f"tests/router/sdk/test_{name}.py" for name in ("handshake", "request_checker")),
    "tests/simulation/test_simulation.py::test_simulated_run_violates_no_guarantee",
)
"""The tests that run against the compiled wheel: random replica schedules, and other tests that patch no limit or
method (those are compiled in)."""
CONTRACTS = (
    *(f"tests/system/contract/test_{name}.py" for name in ("contract", "recipes", "administration", "http")),
    "tests/system/integration/manual/test_redis_page.py::test_library_and_sdk_exclude_each_other[redis-py]",
    *(f"tests/agent/test_{name}.py" for name in ("processes", "restart", "lasting_grants", "released_is_free")),
    "tests/system/holders/test_contract.py",
    "tests/system/integration/garbage",
)
"""The contract tests of the SDK's protocol, HTTP, gRPC, the Redis protocol and the agent, on compiled servers."""


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output of ``make dist``, from a copy of the checkout that no longer exists."""
    require("make", "helm", "cc")
    require_commit("HEAD")
    checkout = copy_checkout(tmp_path_factory.mktemp("checkout"))
    run("make", "PYTHON=python", "dist", cwd=checkout)
    folder = (checkout / "dist").rename(tmp_path_factory.mktemp("built") / "dist")
    shutil.rmtree(checkout)
    assert len(list(folder.iterdir())) == 4
    return folder


@pytest.fixture(scope="module")
def fresh(tmp_path_factory: pytest.TempPathFactory) -> Fresh:
    return Fresh(tmp_path_factory.mktemp("fresh"))


def install_without_compiler(fresh: Fresh, package: Path, *others: str) -> None:
    fresh.run(fresh.bin / "pip", "uninstall", "-y", "holdfast-locks")
    requirements = ("-c", ROOT / "constraints.txt", f"{package}[server]", *others)
    fresh.run(fresh.bin / "pip", "install", "-q", *requirements, PATH=str(fresh.bin), CC="/nonexistent/cc")
    (licence,) = fresh.bin.parent.glob("lib/*/site-packages/holdfast_locks-*/licenses/LICENSE")
    assert licence.read_text() == (ROOT / "LICENSE").read_text()


@pytest.mark.long
@pytest.mark.suite("wheel")
def test_compiled_wheel_needs_no_compiler_and_passes_same_tests_as_sources(dist: Path, fresh: Fresh) -> None:
    (wheel,) = dist.glob("*-cp3*.whl")
    install_without_compiler(fresh, wheel, *TESTING)
    for pure in ("", "1", ""):  # on the same disk
        runs = fresh.serve(HOLDFAST_PURE_PYTHON=pure)
        assert runs["compiled"] is not bool(pure)
        assert runs["advice"].endswith("without HOLDFAST_PURE_PYTHON") if pure else runs["advice"] is None

    fresh.test("-k", "not mutant and not seeded", *ALIKE)
    fresh.test(*CONTRACTS)


@pytest.mark.long
def test_compiled_wheel_agrees_with_the_model_and_with_redis(dist: Path, fresh: Fresh) -> None:
    (wheel,) = dist.glob("*-cp3*.whl")
    install_without_compiler(fresh, wheel, *TESTING)
    fresh.test("tests/shard/machine/test_model.py", marks="not soak")
    fresh.test("tests/router/resp/test_lua.py", "tests/router/resp/test_replay.py", marks="long and not soak")


@pytest.mark.long
@pytest.mark.parametrize("pattern", ["*-py3-none-any.whl", "*.tar.gz"])
def test_uncompiled_package_takes_a_lock(dist: Path, fresh: Fresh, pattern: str) -> None:
    (package,) = dist.glob(pattern)
    install_without_compiler(fresh, package)
    assert fresh.serve()["compiled"] is False


@pytest.mark.long
def test_source_archive_has_the_constraints_of_the_portable_wheels(dist: Path) -> None:
    variables = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]["environment"]
    with tarfile.open(*dist.glob("*.tar.gz")) as archive:
        files = {f"/project/{name.partition('/')[2]}" for name in archive.getnames()}
    assert {variables["PIP_CONSTRAINT"], variables["PIP_BUILD_CONSTRAINT"]} <= files


@pytest.mark.long
def test_chart_renders_with_its_monitors(dist: Path, tmp_path: Path) -> None:
    (chart,) = dist.glob("*.tgz")
    rendered = run("helm", "template", "holdfast", chart, "--set", "monitors.enabled=true", cwd=tmp_path)
    found = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(rendered) if each}
    assert {"StatefulSet", "PodMonitor", "ServiceMonitor"} <= {kind for kind, _ in found}
    assert found["PrometheusRule", "holdfast"]["spec"]["groups"]
    boards = found["ConfigMap", "holdfast-dashboards"]["data"].values()
    assert boards
    assert all(json.loads(board)["panels"] for board in boards)


@pytest.mark.long
def test_dockerfile_copies_what_its_installation_needs(fresh: Fresh, tmp_path: Path) -> None:
    """The installation does not compile here. ``make hosts`` builds the whole image."""
    stage = (ROOT / "infra/docker/Dockerfile").read_text().replace("\\\n", "").split("\nFROM ")[1]
    for line in re.findall(r"^COPY (.+) \S+$", stage, re.MULTILINE):
        for name in line.split():
            (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, tmp_path / name)
    (command,) = re.findall(r"HOLDFAST_COMPILE=1 [^&\n]+pip install[^&\n]+", stage)
    run("sh", "-c", command.replace("/opt/holdfast", str(fresh.bin.parent)), cwd=tmp_path, HOLDFAST_PURE_PYTHON="1")
    assert fresh.serve()["compiled"] is False


@needs("make")
@pytest.mark.parametrize(("programs", "named"), [((), "helm on PATH"), (("helm",), "a C compiler")])
def test_make_dist_names_a_missing_program(tmp_path: Path, programs: tuple[str, ...], named: str) -> None:
    for name in programs:
        (tmp_path / name).symlink_to(sys.executable)  # It is found, but not run.
    command = [
        shutil.which("make"),
        "--old-file=.venv/bin/pip",
        f"BIN='{Path(sys.executable).parent}'",
        "dist-programs",
    ]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": str(tmp_path), "CC": "cc"}, capture_output=True, check=False)
    assert done.returncode != 0
    assert f"make dist needs {named}" in done.stderr.decode()


def test_editable_install_runs_uncompiled_sources() -> None:
    """``make`` installs the checkout in editable mode, which compiles nothing, so edits take effect at once."""
    for module in (write_channel, group, lock_table):
        assert Path(str(module.__file__)).is_relative_to(ROOT)
        assert Path(str(module.__file__)).suffix == ".py"
