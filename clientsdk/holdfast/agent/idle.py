"""Locks that the service has delegated to the agent and that no process uses: the next that asks has one at once.

Only names that came back are worth it. A group is asked for one token of a name that is new, which makes its release
short, and for more each time that these were used up.
"""

from __future__ import annotations

from functools import partial
from typing import Final, TypeVar

from holdfast.core.call import Nobody
from holdfast.core.client import ClientCore
from holdfast.core.delegated import DelegatedHold
from holdfast.core.lock import HELD
from holdfast.core.saved import SavedHold
from holdfast.protocol.agent import IDLE_LOCKS, Acquire
from holdfast.protocol.frames import Options, Reason
from holdfast.protocol.limits import DELEGATED_TOKENS_MAX

VALID_SHARE: Final = 0.5
"""What must be left of its TTL for another process to get it, which may have to live on that if the service is gone."""
UNRENEWED_SHARE: Final = 0.95
"""The same for a process that lets it run out: it counts on all of its TTL."""
GIVEN_BACK: Final = 0.1
"""Share of the idle locks that go back together when there are too many."""
TOKENS_AGAIN: Final = 16
"""Asked for when a name has come back."""
TOKENS_GROWTH: Final = 4
RECALLED_MS: Final = 30_000.0
"""A name that others needed is not kept again for so long."""
NAMES_MAX: Final = 10_000
"""That are remembered, of those that may come back and of those that others needed."""
LOOK_MS: Final = 1_000.0

T = TypeVar("T")


class IdleHold:
    """One of them, as its hold's listener."""

    __slots__ = ("_locks", "_since_ms", "hold")

    def __init__(self, locks: IdleLocks, hold: DelegatedHold) -> None:
        self._locks = locks
        self.hold = hold
        self._since_ms = hold.core.clock()

    @property
    def left_ms(self) -> float:
        """For how long it can still be of use."""
        hold = self.hold
        until_ms = min(
            hold.until_ms - hold.ttl_ms * VALID_SHARE, self._since_ms + hold.ttl_ms / 3, hold.grants_until_ms
        )
        return until_ms - hold.core.clock()

    def hold_lost(self, reason: Reason, text: str) -> None:
        self._locks.forget(self)
        self.hold.release(None)

    def hold_recalled(self) -> None:
        self._locks.note_recall(self.hold.name)
        self._locks.forget(self)
        self.hold.release(None)


class IdleLocks:
    """Those of one API key."""

    def __init__(self, core: ClientCore, limit: int = IDLE_LOCKS) -> None:
        """``limit`` 0: nothing is kept, and nothing delegated."""
        self._core = core
        self.limit = limit
        self.is_open = True
        """Whether the service takes the key."""
        self._holds: dict[str, IdleHold] = {}
        """By name; the first has been idle for longest."""
        self._awaited: dict[str, int] = {}
        """How many processes ask the service for a name."""
        self._tokens: dict[str, int] = {}
        """How many were asked for last, by name."""
        self._recalled: dict[str, float] = {}
        """Until when a name is not kept."""
        self.recalls = 0
        self._is_timed = False
        self._delayed: set[DelegatedHold] = set()
        """Of processes that have ended, while their lock delay lasts."""

    def __len__(self) -> int:
        return len(self._holds)

    # Asking the service.

    def asks(self, name: str) -> int:
        """A process is about to ask for the name. Returns how many tokens to ask for."""
        self._awaited[name] = self._awaited.get(name, 0) + 1
        if not self.limit or self._recalled.get(name, 0.0) > self._core.clock():
            return 0
        before = self._tokens.pop(name, 0)
        tokens = min(max(before * TOKENS_GROWTH, TOKENS_AGAIN), DELEGATED_TOKENS_MAX) if before else 1
        _remember(self._tokens, name, tokens)
        return tokens

    def answered(self, name: str) -> None:
        """Or taken back."""
        left = self._awaited.pop(name) - 1
        if left:
            self._awaited[name] = left

    def note_recall(self, name: str) -> None:
        self.recalls += 1
        self._tokens.pop(name, None)
        self._recalled.pop(name, None)
        _remember(self._recalled, name, self._core.clock() + RECALLED_MS)

    # Keeping.

    def add(self, hold: DelegatedHold) -> None:
        """Its process has let go of it."""
        name = hold.name
        if not hold.has_next or name in self._awaited or not self.is_open:
            hold.release(None)
            return
        hold.renews = False
        idle = self._holds[name] = IdleHold(self, hold)
        hold.listen(idle)
        if len(self._holds) > self.limit:
            self._give_back_oldest(int(self.limit * GIVEN_BACK) + 1)
        self._look_later()

    def take(self, asked: Acquire) -> DelegatedHold | None:
        """What a process may have at once that asks for this. If it is not good for that, it goes back first."""
        idle = self._holds.pop(asked.name, None)
        if idle is None:
            return None
        hold = idle.hold
        is_plain = asked.options is None or asked.options == Options(metadata=asked.options.metadata)
        lasts = asked.renews or hold.until_ms >= self._core.clock() + hold.ttl_ms * UNRENEWED_SHARE
        if is_plain and hold.ttl_ms == asked.ttl_ms and lasts and idle.left_ms > 0 and not hold.in_doubt:
            return hold
        hold.release(None)
        return None

    def release_later(self, hold: DelegatedHold, delay_ms: int) -> None:
        """Its process has ended, and what it sent last may still be on its way to whatever the lock protects."""
        self._delayed.add(hold)
        self._core.after(delay_ms, partial(self._end_delay, hold))

    def _end_delay(self, hold: DelegatedHold) -> None:
        if hold in self._delayed:
            self._delayed.discard(hold)
            hold.give_up()

    def forget(self, idle: IdleHold) -> None:
        if self._holds.get(idle.hold.name) is idle:
            del self._holds[idle.hold.name]

    def give_back(self, name: str) -> None:
        """If it is idle."""
        if name in self._holds:
            self._holds.pop(name).hold.release(None)

    def _give_back_oldest(self, number: int) -> None:
        """Those that have been idle for longest. What goes back in one turn leaves together."""
        for name in [*self._holds][:number]:
            self.give_back(name)

    def close(self) -> None:
        """The service does not take the key any more, or the agent ends."""
        self.is_open = False
        self._give_back_oldest(len(self._holds))
        delayed, self._delayed = self._delayed, set()
        for hold in delayed:
            if hold.state is HELD:
                hold.leave_to_its_caller()  # the service has it run out, and then the lock delay

    def _look_later(self) -> None:
        if self._holds and not self._is_timed:
            self._is_timed = True
            self._core.after(LOOK_MS, self._look_at_time)

    def _look_at_time(self) -> None:
        self._is_timed = False
        for idle in [*self._holds.values()]:
            if idle.left_ms <= 0:
                self.forget(idle)
                idle.hold.release(None)
        self._look_later()

    # Going on in another run.

    def save(self) -> list[SavedHold]:
        delayed = [hold for hold in self._delayed if hold.state is HELD]
        return [hold.save() for hold in (*(idle.hold for idle in self._holds.values()), *delayed)]

    def resume(self, saved: list[SavedHold]) -> None:
        for each in saved:
            delay_ms = each.options.lock_delay_ms if each.options is not None else 0
            options = each.options if delay_ms else None
            hold = DelegatedHold(self._core, each.name, each.ttl_ms, 0, options, renews=each.renews, tokens=0)
            idle = IdleHold(self, hold)
            hold.resume(each, Nobody(), idle)
            if delay_ms:
                self.release_later(hold, delay_ms)  # anew: how much of it is over was not written down
            else:
                self._holds[each.name] = idle
        self._look_later()


def _remember(names: dict[str, T], name: str, what: T) -> None:
    names[name] = what
    if len(names) > NAMES_MAX:
        del names[next(iter(names))]
