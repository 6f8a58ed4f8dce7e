"""The types that describe a mutant and the tests or simulations that should catch it."""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

Apply = Callable[[pytest.MonkeyPatch], None]


class Promise(enum.StrEnum):
    """The guarantees of the service. A mutant can also name a known defect of PySyncObj instead."""

    ONE_HOLDER = "one exclusive holder at a time, by the clients' own belief"
    SHARING = "holders share only what their modes and the capacity allow"
    TOKENS_RISE = "tokens rise, and none is given twice"
    KEPT = "what was acknowledged is never undone"
    FULL_TIME = "no lease ends before its time"
    FREE = "what nobody uses is refused to nobody"
    IN_ORDER = "first come, first served"
    IN_TURN = "no tenant keeps another waiting"
    ALIKE = "replicas that have applied the same are alike"
    REJECTED = "what was rejected for certain never took effect"
    ONCE = "an operation happens once, however often it arrives"
    ANSWERED = "whatever is asked comes to an end"
    TOLD = "whoever loses a lock learns of it before it believes any longer"
    HEALTHY = "a holder that renews on time keeps its lock while it can reach a majority"
    PASSES_ON = "the lock of a killed, frozen or unreachable holder passes on within twice its TTL"
    WAITER_RETRIES = "a waiter tries again within 30 s of its router going silent"
    CANCELLED = "a cancelled wait leaves nothing held"
    TOLD_OF_CHANGES = "who watches comes to see how it looks at last"
    NOTHING_LEFT = "what nobody wants any more is let go"
    COUNTED = "counts are exact, and limits and bounds hold"
    FRESH_READS = "a read sees everything that was acknowledged before it was asked"
    APART = "tenants and groups never meet"
    DURABLE = "what was synced is found again, and nothing is made up"
    WHOLE_SNAPSHOTS = "a snapshot counts when it is whole, or not at all"
    ELECTED = "one leader in a term, and one that has all that was committed"
    CHECKPOINT = "only the holder changes a checkpoint, and the next one reads the last acknowledged save"
    WINDOW = "a job that is due runs, and once in its window"
    WORK = "offered work stays until it is done, and no longer"
    ALL = "lock_all holds all of its names, and never deadlocks"
    LEADER = "an election has one leader, with the value that it proclaimed"
    TREE = "a tree lock excludes those above and below it"
    GATE = "a gate passes no token lower than one that has passed"
    STEADY = "leaders spread and leave a slow node, and otherwise stay where they are"
    DEADLOCK = "only a confirmed cycle of waits that cannot end is reported as a deadlock"


@dataclass(frozen=True, slots=True)
class Selection:
    """Test files, folders or node ids, which run in this order in a separate process.

    With ``children``, the mutant is also injected into every process that the tests start. The tests that are marked
    ``long`` run only if the fast ones do not catch the mutant, and those that are marked ``soak`` never run.
    """

    tests: tuple[str, ...]
    children: bool = False

    @property
    def files(self) -> tuple[str, ...]:
        """The test files, which must pass without a mutant for a failure to be meaningful."""
        return tuple(dict.fromkeys(test.partition("::")[0] for test in self.tests))


@dataclass(frozen=True, slots=True)
class Simulation:
    """A search of the simulator, until a seed shows that the service has failed."""

    kind: str = ""
    """One of the simulator's kinds of plan. By default, the search uses its usual mix."""
    cpu_s_max: float = 120.0


Catcher = Selection | Simulation


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug and its catchers, which run in order.

    ``breaks`` is a :class:`Promise` or the name of a known defect of PySyncObj.
    """

    name: str
    breaks: str
    apply: Apply
    caught_by: tuple[Catcher, ...]
    removes_guard: bool = False
    """Whether it removes a guard without which a change of the cluster or a restore can lose an entry or a lock."""
    undoes_default: bool = False
    """Whether it undoes a safe default, so that a program that sets no option gets a wrong result, a loss or a leak."""


def patch(owner: Any, name: str, replacement: Any) -> Apply:
    """Return a patch that replaces one attribute. Applying it raises ``AttributeError`` if the attribute does not
    exist."""

    def apply(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(owner, name, replacement)

    return apply


def patches(*parts: Apply) -> Apply:
    def apply(monkeypatch: pytest.MonkeyPatch) -> None:
        for part in parts:
            part(monkeypatch)

    return apply
