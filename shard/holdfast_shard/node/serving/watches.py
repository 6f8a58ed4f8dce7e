"""The watches on the lock names of one group, and their pending notifications. No I/O.

Only a ready leader has watches. They end when it steps down, and the routers register them again with the next leader.
A notification contains the state of the lock at the time it is sent; intermediate states are not reported.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import LockView
from holdfast_common.protocol.limits import WATCHED_CHANGES_MAX, WATCHES_PER_GROUP_MAX
from holdfast_common.protocol.messages import Refusal, WatchRequest, WatchUpdate
from holdfast_common.protocol.names import has_tag, slot_of
from holdfast_shard.machine import Lock, LockMachine, ReadBudget

WatchKey = tuple[object, int]
"""The identity of a watch: (caller, request ID)."""


@dataclass(eq=False, slots=True)
class _Watch:
    caller: object
    request: int
    tenant: int
    target: str
    prefix: bool
    slot: int | None
    """The slot of the watched names, or None if they are spread over all slots."""
    needs_resync: bool = True
    """Whether the next notice must warn the watcher that it may have missed changes."""
    views: list[LockView] = field(default_factory=list)
    left: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Notice:
    caller: object
    request: int
    watched: WatchUpdate


class Watches:
    """The watches of one group. The state machine is observed only while at least one watch exists."""

    def __init__(self, group: int, machine: LockMachine) -> None:
        self._group = group
        self._machine = machine
        self._watches: dict[WatchKey, _Watch] = {}
        self._names: dict[tuple[int, str], dict[_Watch, None]] = {}
        self._prefixes: dict[int, dict[int, dict[str, dict[_Watch, None]]]] = {}
        """The prefix watches by tenant, prefix length and prefix. Matching a name takes one lookup per distinct
        length."""
        self._changed: dict[tuple[int, str], int] = {}
        """The (tenant, lock name) pairs with a change that has not been reported yet, each mapped to its slot."""
        self._to_notify: dict[_Watch, None] = {}
        """The watches that have a notice pending, as an ordered set."""
        self._refusals: list[Notice] = []
        self.is_active = False
        """Whether there are any watches or pending refusals. If not, the caller can skip :meth:`take_notices`."""
        self._term = 0

    @property
    def has_pending(self) -> bool:
        """Whether changes or refusals are waiting for the next :meth:`take_notices`."""
        return bool(self._changed or self._refusals)

    @property
    def has_undelivered(self) -> bool:
        """Whether notices are waiting for a caller that is not reading."""
        return bool(self._to_notify)

    # Adding and removing watches.

    def on_request(self, caller: object, request_id: int, message: WatchRequest, term: int | None) -> None:
        """Start or cancel a watch. ``term`` is the current term if this replica is a ready leader, otherwise None."""
        self.set_leader_term(term)
        self._remove((caller, request_id))
        if not message.on:
            return
        if term is None:
            self._refuse(caller, request_id, Code.NOT_LEADER, f"this node does not lead group {self._group}")
        elif not self._machine.serves(message.tenant):
            self._refuse(caller, request_id, Code.MOVED, f"group {self._group} does not serve this tenant: try again")
        elif len(self._watches) >= WATCHES_PER_GROUP_MAX:
            text = f"too many watched names and prefixes in group {self._group} (limit: {WATCHES_PER_GROUP_MAX})"
            self._refuse(caller, request_id, Code.OVERLOADED, text)
        else:
            slot = None if message.prefix and not has_tag(message.name) else slot_of(message.tenant, message.name)
            self._add(_Watch(caller, request_id, message.tenant, message.name, message.prefix, slot))

    def _refuse(self, caller: object, request_id: int, code: Code, text: str) -> None:
        self._refusals.append(Notice(caller, request_id, WatchUpdate(False, [], Refusal(code, text))))
        self.is_active = True

    def _add(self, watch: _Watch) -> None:
        if not self._watches:
            self._machine.observe(self)
        self._watches[watch.caller, watch.request] = watch
        self.is_active = True
        self._watches_on_target(watch)[watch] = None
        self._to_notify[watch] = None

    def _watches_on_target(self, watch: _Watch) -> dict[_Watch, None]:
        """Return the set of watches that have the same tenant and target as ``watch``."""
        if not watch.prefix:
            return self._names.setdefault((watch.tenant, watch.target), {})
        by_length = self._prefixes.setdefault(watch.tenant, {})
        return by_length.setdefault(len(watch.target), {}).setdefault(watch.target, {})

    def _remove(self, key: WatchKey) -> None:
        watch = self._watches.pop(key, None)
        if watch is None:
            return
        self._to_notify.pop(watch, None)
        siblings = self._watches_on_target(watch)
        del siblings[watch]
        if not siblings and not watch.prefix:
            del self._names[watch.tenant, watch.target]
        elif not siblings:
            by_length = self._prefixes[watch.tenant]
            del by_length[len(watch.target)][watch.target]
            if not by_length[len(watch.target)]:
                del by_length[len(watch.target)]
            if not by_length:
                del self._prefixes[watch.tenant]
        if not self._watches:
            self._machine.observe(None)
            self._changed.clear()
            self.is_active = bool(self._refusals)

    def drop_caller(self, caller: object) -> None:
        for key in [key for key in self._watches if key[0] is caller]:
            self._remove(key)

    def set_leader_term(self, term: int | None) -> None:
        """End all watches if the leadership term has changed. The routers register them again with the new leader."""
        if term is None or term != self._term:
            self._term = term or 0
            for key in list(self._watches):
                self._remove(key)

    # Changes.

    def touched(self, lock: Lock) -> None:
        """Queue a changed lock for its watchers. If too many are queued, tell all watchers to read again instead."""
        key = (lock.tenant.number, lock.name)
        if key in self._changed or not any(True for _ in self._matching_watches(*key)):
            return
        if len(self._changed) >= WATCHED_CHANGES_MAX:
            self._changed.clear()
            for watch in self._watches.values():
                watch.needs_resync = True
                self._to_notify[watch] = None
        self._changed[key] = lock.slot

    def exported(self, slots: tuple[int, ...]) -> None:
        """Make the watchers of a name or tag that has left read again. The response tells them where to watch."""
        changed = set(slots)
        for watch in self._watches.values():
            if watch.slot in changed and not self._machine.has_name(watch.tenant, watch.slot, watch.target):
                watch.needs_resync = True
                self._to_notify[watch] = None

    def _matching_watches(self, tenant: int, name: str) -> Iterator[_Watch]:
        yield from self._names.get((tenant, name), ())
        for length, prefixes in self._prefixes.get(tenant, {}).items():
            yield from prefixes.get(name[:length], ())

    def take_notices(self, term: int | None, is_reading: Callable[[object], bool]) -> list[Notice]:
        """Return the pending notices, up to the read budget of one turn.

        A caller that is not reading receives no changes. When it resumes, it is told to read the current state.
        """
        self.set_leader_term(term)
        notices, self._refusals = self._refusals, []
        self.is_active = bool(self._watches)
        if self._changed:
            self._read_changes(is_reading)
        for watch in [watch for watch in self._to_notify if is_reading(watch.caller)]:
            del self._to_notify[watch]
            update = WatchUpdate(watch.needs_resync, watch.views, left=watch.left)
            notices.append(Notice(watch.caller, watch.request, update))
            watch.needs_resync, watch.views, watch.left = False, [], []
        return notices

    def _read_changes(self, is_reading: Callable[[object], bool]) -> None:
        budget = ReadBudget()
        while self._changed and not budget.is_exhausted:
            (tenant, name), slot = self._changed.popitem()
            view: LockView | None = None
            for watch in self._matching_watches(tenant, name):
                self._to_notify[watch] = None
                if not is_reading(watch.caller):
                    watch.needs_resync = True
                elif not self._machine.has_name(tenant, slot, name):
                    watch.left.append(name)
                else:
                    view = view or self._machine.view(tenant, slot, name, budget)
                    watch.views.append(view)
