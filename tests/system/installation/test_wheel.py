"""A wheel built with a C compiler has its hot modules compiled, and they behave like their sources."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from holdfast.core import channel
from holdfast_router.dispatch import group
from holdfast_shard.machine import lock_table

from .fresh import ROOT, TESTING, Fresh

ALIKE = (
    *(f"tests/shard/machine/test_{name}.py" for name in ("model", "exactly_once", "by_token_and_session", "restore")),
    *(f"tests/shard/raft/test_{name}.py" for name in ("host", "replication", "random_schedules")),
    "tests/shard/raft/test_journal.py::test_large_segments_are_copied_forward_incrementally",
    "tests/shard/machine/test_meta.py",
    "tests/protocol/test_turn.py",
    *(f"tests/shard/node/test_{name}.py" for name in ("engine_loop", "peers", "ticks")),
    *(f"tests/sdk/test_{name}.py" for name in ("arguments", "blocks", "locks", "shared_objects", "telemetry")),
    "tests/agent/test_telemetry.py",
    *(f"tests/router/admission/test_{name}.py" for name in ("bucket", "rate_limiter")),
    *(f"tests/router/dispatch/test_{name}.py" for name in ("circuit_breaker", "group_dispatch", "fair_queue")),
    *(f"tests/router/dispatch/test_{name}.py" for name in ("concurrency_limit", "resend_budget")),
    *(f"tests/router/sdk/test_{name}.py" for name in ("handshake", "retry_abuse", "request_checker")),
    "tests/simulation/test_simulation.py::test_simulated_run_violates_no_guarantee",
)
"""The tests that run against the compiled wheel: the model comparison, random replica schedules, and other tests that
patch no limit or method (those are compiled in)."""


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_wheel_is_compiled_and_passes_same_tests_as_sources(tmp_path: Path) -> None:
    fresh = Fresh(tmp_path)
    said = fresh.run(fresh.bin / "pip", "wheel", "-v", "--no-deps", "-w", tmp_path, ROOT)
    assert "not compiled" not in said, said[-8000:]
    (wheel,) = tmp_path.glob("*.whl")
    pinned = ("-c", ROOT / "constraints.txt")
    fresh.run(fresh.bin / "pip", "install", "-q", *pinned, f"holdfast-locks[server] @ {wheel.as_uri()}", *TESTING)

    for pure in ("", "1", ""):  # on the same disk
        runs = json.loads(fresh.serve(HOLDFAST_PURE_PYTHON=pure))
        assert runs["compiled"] is not bool(pure)
        for file in runs["files"]:
            assert Path(file).is_relative_to(tmp_path)
            assert Path(file).suffix == (".py" if pure else ".so")

    fresh.test("-k", "not mutant and not seeded", *ALIKE)


def test_editable_install_runs_uncompiled_sources() -> None:
    """``make`` installs the checkout in editable mode, which compiles nothing, so edits take effect at once."""
    for module in (channel, group, lock_table):
        assert Path(str(module.__file__)).is_relative_to(ROOT)
        assert Path(str(module.__file__)).suffix == ".py"
