"""``python -m tests.system.released.record_cases``: record the logs that the state machines' own tests produce.

Random logs (``record``) rarely reach refusals, limits, restored groups or changes of membership. This command runs the
tests that do, and keeps each log that reaches a new branch of a state machine at the newest level. Such a log starts
from a snapshot. Run the command once for each level, before publishing the release that introduces it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import pytest

import holdfast_shard.machine
from holdfast_common.protocol.levels import NEWEST
from holdfast_shard.machine import LockMachine, MetaMachine
from holdfast_shard.machine.base import BaseMachine

from .record import EVERY, LOGS, Entry, outcome, write
from .replay import LIMITS, limits_set_to, restored

TESTS = [
    "tests/shard/machine",
    "tests/shard/backup",
    "tests/shard/node/control/test_pools.py",
    "tests/shard/node/control/test_placement.py::test_cancelled_removal_withdraws_the_replacements",
    "tests/shard/node/serving/test_restrictions.py",
]
SELECTION = ["-m", "not long", "-k", "not test_mutants and not test_model and not test_sizes.py"]
"""The tests of sizes would measure the memory of the collected logs too."""
LOG_BYTES_MAX = 40_000
ENTRIES_MAX = 300
SOURCE = str(Path(holdfast_shard.machine.__file__).parent)

Branch = tuple[str, int, int]
"""A source file, and two lines of it that ran one after the other."""


@dataclass
class Case:
    test: str
    kind: str
    snapshot: list[bytes]
    limits: dict[str, int]
    """The limits that the test has lowered."""
    log: list[Entry] = field(default_factory=list)
    size: int = 0


class Collector:
    """A pytest plugin that notes what each state machine applies during a test."""

    def __init__(self) -> None:
        self.cases: list[Case] = []
        self._defaults = _limits()

    @pytest.fixture(autouse=True)
    def _collect(self, request: pytest.FixtureRequest) -> Iterator[None]:
        apply = BaseMachine.apply
        by_digest: dict[bytes, Case] = {}

        def noting(machine: BaseMachine, index: int, term: int, payload: bytes | None) -> Any:
            lowered = dict(_limits().items() - self._defaults.items())
            case = by_digest.pop(machine.digest, None)
            if case is None or case.limits != lowered:
                kind = "meta" if isinstance(machine, MetaMachine) else "locks"
                case = Case(request.node.name, kind, list(machine.export()), lowered)
                self.cases.append(case)
            result = apply(machine, index, term, payload)
            case.size += len(payload or b"")
            if case.size <= LOG_BYTES_MAX and len(case.log) < ENTRIES_MAX:
                case.log.append((index, term, payload))
            by_digest[machine.digest] = case
            return result

        with mock.patch.object(BaseMachine, "apply", noting):
            yield


def _limits() -> dict[str, int]:
    return {name: getattr(module, name) for name, module in LIMITS.items()}


@contextmanager
def _tracing(branches: set[Branch]) -> Iterator[None]:
    def on_call(frame: FrameType, *_: object) -> Any:
        file, previous = frame.f_code.co_filename, frame.f_lineno

        def on_line(frame: FrameType, event: str, _: object) -> Any:
            nonlocal previous
            line = frame.f_lineno if event == "line" else 0
            branches.add((file, previous, line))
            previous = line
            return on_line

        return on_line if file.startswith(SOURCE) else None

    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(None)


def _recorded(case: Case, branches: set[Branch]) -> dict[str, Any] | None:
    """Apply the log to a new machine, and add the branches that it reaches. Return None if the level is too low."""
    machine: LockMachine | MetaMachine = restored(case.kind, case.snapshot)
    digests: dict[int, bytes] = {}
    with limits_set_to(case.limits):
        for index, term, payload in case.log:
            with _tracing(branches if machine.level == NEWEST else set()):
                machine.apply(index, term, payload)
            if index % EVERY == 0:
                digests[index] = machine.digest
    if machine.level != NEWEST:
        return None
    with _tracing(branches):
        end = outcome(machine)
    start = {"test": case.test, "start": case.snapshot, "limits": case.limits}
    return {**start, "log": case.log, "digests": digests, "last": machine.digest, **end}


def main() -> None:
    collector = Collector()
    if pytest.main([*TESTS, *SELECTION, "--quiet", *sys.argv[1:]], [collector]):
        sys.exit("the tests must pass before their logs are recorded")
    cases = [case for case in collector.cases if case.log and sum(map(len, case.snapshot)) <= LOG_BYTES_MAX]
    kept: dict[str, list[dict[str, Any]]] = {"locks": [], "meta": []}
    branches: set[Branch] = set()
    for case in sorted(cases, key=lambda case: case.size):
        known = len(branches)
        found = _recorded(case, branches)
        if found is not None and len(branches) > known:
            kept[case.kind].append(found)
    write(kept, LOGS / f"level-{NEWEST}-cases.xz")
    print(f"kept {len(kept['locks'])} lock logs and {len(kept['meta'])} meta logs of {len(cases)}")


if __name__ == "__main__":
    main()
