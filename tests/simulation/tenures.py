"""Checks that a healthy client keeps its locks (guarantee 8) and completes its other calls, unless it has an excuse."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import TYPE_CHECKING

from holdfast.errors import HoldfastError, QuotaExceeded
from holdfast_common.protocol.frames import MEMORY
from holdfast_common.protocol.names import slot_of
from tests.simulation.conditions import SPACING_S
from tests.simulation.failures import NoProgress
from tests.simulation.watch import TENANT

if TYPE_CHECKING:
    from tests.simulation.plan import Step
    from tests.simulation.watch import Ask
    from tests.simulation.workload import Applier

RULE = "a healthy holder keeps its lock"
TTL_S_MIN = 10.0
COVERED = "state: covered hold kept"
SURVIVED = "state: fault survived by a hold"
EXCUSED = "outcome: loss excused"
PROGRESS_RULE = "a healthy client's calls succeed"
PROGRESS_SYNC_S_MAX = 1.4
"""The longest sync with which a call must succeed. It may wait 0.3 s in the client and take three syncs, within 5 s."""
SUCCEEDED = "state: cycle beside renewals"


@contextmanager
def must_keep(application: Applier, asks: Sequence[Ask], step: Step) -> Iterator[None]:
    """Check that the locks of a step stay held during the block, in which their holder renews on time."""
    tenures = [_Tenure(application, ask, step) for ask in asks if step.ttl >= TTL_S_MIN and ask.believed]
    try:
        yield
        for tenure in tenures:
            tenure.finish()
    finally:
        for ask in asks:
            ask.on_loss = None


@contextmanager
def must_succeed(application: Applier, step: Step, who: str) -> Iterator[None]:
    """Check that the calls in the block succeed, if slow disks are the only fault and the tenant is not paused."""
    watch, world = application.watch, application.watch.world
    since = world.now
    try:
        yield
    except HoldfastError as error:
        is_paused = isinstance(error, QuotaExceeded) and error.which == MEMORY
        if not is_paused and watch.conditions.has_only_slow_disks(since - SPACING_S, world.now, PROGRESS_SYNC_S_MAX):
            text = f"{who} began a cycle of {step.name} at {since:.1f} s, and got {error!r} at {world.now:.1f} s"
            world.violate(NoProgress(PROGRESS_RULE, text))
        raise
    world.count(SUCCEEDED)


class _Tenure:
    """The period for which a holder wants to keep one lock."""

    def __init__(self, application: Applier, ask: Ask, step: Step) -> None:
        self._machine = application.machine
        self._watch = application.watch
        self._world = application.watch.world
        self._conditions = application.watch.conditions
        self._ask = ask
        self._names = step.names if step.names and not ask.terms.confirms else (ask.lock.name,)
        """The names whose groups a renewal needs. A session over HTTP or gRPC has one deadline for all its locks."""
        self._ttl_s = step.ttl
        self._since = self._world.now
        ask.on_loss = self._check_loss

    def finish(self) -> None:
        if self._ask.on_loss is None:
            return
        if not self._ask.believed:
            self._check_loss()
            return
        if not self._excuse(self._since, self._world.now):
            self._world.count(COVERED)
        self._count_survived()

    def _count_survived(self) -> None:
        for at in self._conditions.events:
            if self._since < at < self._world.now - self._ttl_s and not self._excuse(at, at):
                self._world.count(SURVIVED)

    def _check_loss(self) -> None:
        ask, now = self._ask, self._world.now
        ask.on_loss = None
        text = f"{ask.who} has lost {ask.lock.name} in group {self._watch.group_of(ask.lock.name)} at {now:.1f} s"
        # Only the time since the last successful renewal can explain a loss.
        if excuse := self._excuse(now - self._ttl_s, now):
            self._world.note(f"{text}: {excuse}")
            self._world.count(f"{EXCUSED}, {excuse}")
            self._count_survived()
        else:
            last = max(self._conditions.events, default=0.0)
            self._watch.violate(RULE, f"{text}, {now - last:.1f} s after the last fault or repair")

    def _excuse(self, start: float, end: float) -> str:
        """Return why the guarantee does not cover this hold during a period, or an empty string if it does."""
        ask, name = self._ask, self._ask.lock.name
        # An agent can grant a name before it learns that the name was taken.
        if ask.is_dismissed or self._watch.taken_at.get(name, -inf) > self._since - SPACING_S:
            return "deliberate end"
        if max(ask.process.paused_until, self._machine.disturbed_until) > max(start, 0.0):
            return "holder or agent failed"
        if ask.terms.is_key:
            slot = slot_of(TENANT, name)
            if any(state.has_fault and slot in state.moving_slots for state in self._conditions.states(start, end)):
                return "key move interrupted"
        groups = set(map(self._watch.group_of, self._names))
        return self._conditions.why_unmet(self._machine, groups, start, end)
