"""The watches on the lock names of one group, and their pending notifications. No I/O.

Only a ready leader has watches. They end when it steps down, and the routers register them again with the next leader.
A notification contains the state of the lock at the time it is sent; intermediate states are not reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from holdfast.protocol.errors import Code
from holdfast.protocol.frames import LockView
from holdfast.protocol.limits import WATCHED_CHANGES_MAX, WATCHES_PER_GROUP_MAX
from holdfast.protocol.messages import Refusal, Watched, WatchRequest
from holdfast_shard.machine import Lock, LockMachine, ReadBudget

Key = tuple[object, int]
"""The identity of a watch: (caller, request ID)."""


@dataclass(eq=False, slots=True)
class _Watch:
    caller: object
    request: int
    tenant: int
    target: str
    prefix: bool
    fresh: bool = True
    """Whether the next notice must warn the watcher that it may have missed changes."""
    views: list[LockView] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Notice:
    caller: object
    request: int
    watched: Watched


class Watches:
    """The watches of one group. The state machine is observed only while at least one watch exists."""

    def __init__(self, group: int, machine: LockMachine) -> None:
        self._group = group
        self._machine = machine
        self._watches: dict[Key, _Watch] = {}
        self._names: dict[tuple[int, str], dict[_Watch, None]] = {}
        self._prefixes: dict[int, dict[int, dict[str, dict[_Watch, None]]]] = {}
        """The prefix watches by tenant, prefix length and prefix. Matching a name takes one lookup per distinct
        length."""
        self._changed: dict[tuple[int, str], int] = {}
        """The (tenant, lock name) pairs with a change that has not been reported yet, each mapped to its slot."""
        self._due: dict[_Watch, None] = {}
        """The watches that have a notice pending, as an ordered set."""
        self._refused: list[Notice] = []
        self.busy = False
        """Whether there are any watches or pending refusals. If not, the caller can skip :meth:`take`."""
        self._term = 0

    @property
    def pending(self) -> bool:
        """Whether changes or refusals are waiting for the next :meth:`take`."""
        return bool(self._changed or self._refused)

    @property
    def undelivered(self) -> bool:
        """Whether notices are waiting for a caller that is not reading."""
        return bool(self._due)

    # Adding and removing watches.

    def ask(self, caller: object, request: int, asked: WatchRequest, term: int | None) -> None:
        """Start or cancel a watch. ``term`` is the current term if this replica is a ready leader, otherwise None."""
        self.led_in(term)
        self._end((caller, request))
        if not asked.on:
            return
        if term is None:
            self._refuse(caller, request, Code.NOT_LEADER, f"this node does not lead group {self._group}")
        elif len(self._watches) >= WATCHES_PER_GROUP_MAX:
            text = f"too many watched names and prefixes in group {self._group} (limit: {WATCHES_PER_GROUP_MAX})"
            self._refuse(caller, request, Code.OVERLOADED, text)
        else:
            self._begin(_Watch(caller, request, asked.tenant, asked.name, asked.prefix))

    def _refuse(self, caller: object, request: int, code: Code, text: str) -> None:
        self._refused.append(Notice(caller, request, Watched(False, [], Refusal(code, text))))
        self.busy = True

    def _begin(self, watch: _Watch) -> None:
        if not self._watches:
            self._machine.observe(self)
        self._watches[watch.caller, watch.request] = watch
        self.busy = True
        self._peers(watch)[watch] = None
        self._due[watch] = None

    def _peers(self, watch: _Watch) -> dict[_Watch, None]:
        """Return the set of watches that have the same tenant and target as ``watch``."""
        if not watch.prefix:
            return self._names.setdefault((watch.tenant, watch.target), {})
        lengths = self._prefixes.setdefault(watch.tenant, {})
        return lengths.setdefault(len(watch.target), {}).setdefault(watch.target, {})

    def _end(self, key: Key) -> None:
        watch = self._watches.pop(key, None)
        if watch is None:
            return
        self._due.pop(watch, None)
        peers = self._peers(watch)
        del peers[watch]
        if not peers and not watch.prefix:
            del self._names[watch.tenant, watch.target]
        elif not peers:
            lengths = self._prefixes[watch.tenant]
            del lengths[len(watch.target)][watch.target]
            if not lengths[len(watch.target)]:
                del lengths[len(watch.target)]
            if not lengths:
                del self._prefixes[watch.tenant]
        if not self._watches:
            self._machine.observe(None)
            self._changed.clear()
            self.busy = bool(self._refused)

    def drop_caller(self, caller: object) -> None:
        for key in [key for key in self._watches if key[0] is caller]:
            self._end(key)

    def led_in(self, term: int | None) -> None:
        """End all watches if the leadership term has changed. The routers register them again with the new leader."""
        if term is None or term != self._term:
            self._term = term or 0
            for key in list(self._watches):
                self._end(key)

    # Changes.

    def touched(self, lock: Lock) -> None:
        key = (lock.tenant.number, lock.name)
        if key in self._changed or not any(True for _ in self._watching(*key)):
            return
        if len(self._changed) >= WATCHED_CHANGES_MAX:
            self._changed.clear()
            for watch in self._watches.values():
                watch.fresh = True
                self._due[watch] = None
        self._changed[key] = lock.slot

    def _watching(self, tenant: int, name: str) -> Iterator[_Watch]:
        yield from self._names.get((tenant, name), ())
        for length, prefixes in self._prefixes.get(tenant, {}).items():
            yield from prefixes.get(name[:length], ())

    def take(self, term: int | None, listens: Callable[[object], bool]) -> list[Notice]:
        """Return the pending notices, up to the read budget of one turn.

        A caller that is not reading receives no changes. When it resumes, it is told to read the current state.
        """
        self.led_in(term)
        notices, self._refused = self._refused, []
        self.busy = bool(self._watches)
        if self._changed:
            self._look(listens)
        for watch in [watch for watch in self._due if listens(watch.caller)]:
            del self._due[watch]
            notices.append(Notice(watch.caller, watch.request, Watched(watch.fresh, watch.views)))
            watch.fresh, watch.views = False, []
        return notices

    def _look(self, listens: Callable[[object], bool]) -> None:
        budget = ReadBudget()
        while self._changed and not budget.spent:
            (tenant, name), slot = self._changed.popitem()
            view: LockView | None = None
            for watch in self._watching(tenant, name):
                self._due[watch] = None
                # If the name has moved since it changed, only its new group knows its state.
                if not listens(watch.caller) or not self._machine.owns(slot):
                    watch.fresh = True
                else:
                    view = view or self._machine.view(tenant, slot, name, budget)
                    watch.views.append(view)
