"""Who promised what, and whether it was kept: looked at after every turn of a client and every entry of a log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from holdfast.protocol.limits import WAIT_MS_MAX
from holdfast.protocol.names import slot_of
from holdfast_shard.formation import unpack_slots
from tests.simulation.loop import Process
from tests.simulation.processes import TIMEOUT_S
from tests.simulation.reports import LossReport
from tests.simulation.robberies import Robberies
from tests.simulation.world import Violation, World

if TYPE_CHECKING:
    import holdfast
    from holdfast_shard.formation import Formation
    from holdfast_shard.machine import LockMachine
    from tests.simulation.lines import Call

TENANT = 1
NEIGHBOUR = 2
TASKS = 3
"""So many share a lock object in one step."""
LATE_S = TIMEOUT_S + 1.0
"""How much longer than its wait an acquire may take: until it is certain that no answer comes."""


class Belief(Protocol):
    """What a holder has: the SDK's lock object, or what a caller without an SDK was told."""

    @property
    def name(self) -> str: ...

    @property
    def token(self) -> int: ...

    @property
    def id(self) -> str: ...

    @property
    def held(self) -> bool: ...

    def remaining(self) -> float: ...


@dataclass(frozen=True, slots=True)
class Terms:
    """How a lock is asked for."""

    mode: str = "exclusive"
    permits: int = 1
    capacity: int = 1
    wait_ms: float = WAIT_MS_MAX
    confirms: bool = True
    """Whether its holder is told when it is taken away, and lets go."""


class Ask:
    """One acquire of a client, from the call until nothing of it is believed any more."""

    def __init__(self, watch: Watch, process: Process, lock: Belief, terms: Terms, who: str, floor: int) -> None:
        self._watch = watch
        self.process = process
        self.lock = lock
        self.terms = terms
        self.who = who
        self.open = True
        """The call has not returned."""
        self.given_up = False
        """Its holder lets go of it in a way that the lock object does not know of."""
        self.is_told = terms.confirms and watch.levels[watch.group_of(lock.name)] >= 2
        """Whether nobody else can free it before its holder knows."""
        self.runs_out = False
        """Whether nobody can free it before its lease ends, for the client that had it is gone."""
        self.has_died = False
        """Whether its program has ended, although the simulated process that ran it lives on."""
        self.report: LossReport | None = None
        self._since = watch.world.now
        self._floor = floor
        """Highest token of this name that anybody was told before the call."""

    @property
    def believed(self) -> bool:
        return self.process.alive and not self.given_up and self.lock.held

    def _returned(self) -> None:
        self.open = False
        wait_ms = self.terms.wait_ms
        took_s = self._watch.world.now - self._since
        if wait_ms < WAIT_MS_MAX and self.process.paused_until < self._since and took_s > wait_ms / 1000 + LATE_S:
            self._watch.violate("a call ends in time", f"{self.who} took {took_s:.1f} s with a wait of {wait_ms} ms")

    def granted(self) -> None:
        self._returned()
        watch, name, token = self._watch, self.lock.name, self.lock.token
        watch.world.note(f"{self.who} has {name} with token {token}")
        watch.world.count("state: granted")
        if token < self._floor or (token == self._floor and self.terms.mode != "reentrant"):
            watch.violate("tokens rise", f"{self.who} got {token} of {name} after {self._floor} had been granted")
        watch.tops[name] = max(watch.tops[name], token)
        watch.robberies.granted(name, token, self._since)

    def expect_report(self, lock: holdfast.Lock, *, after_pause_s: float = 0.0) -> None:
        """Check from now on that ``lock`` reports its end. Call it right after the grant.

        ``after_pause_s`` is how long a process that wakes up may ask its agent before it reports a loss."""
        self.report = LossReport(self._watch, self, lock, after_pause_s)

    def gone(self) -> None:
        self._returned()

    def dismissed(self) -> None:
        """Somebody else released it, and was told that this is done."""
        self._watch.world.count("state: released by another")
        if not self.is_told:
            self._watch.released.add((self.lock.name, self.lock.token))

    def taken_back(self, copies: Sequence[Call] = ()) -> None:
        """The caller has nothing and will have nothing: it was told so, or has hung up on all ``copies``."""
        self._returned()
        self._watch.left[self.lock.name, self.who] = copies
        if copies:
            self._watch.hung_up[self.lock.name, self.who] = self._watch.world.now

    def rejected(self) -> None:
        """The caller was told that nothing ever came of it."""
        self._returned()
        self._watch.never.add((self.lock.name, self.who))


class Watch:
    def __init__(self, world: World, formation: Formation) -> None:
        self.world = world
        self._owners = unpack_slots(formation.slots)
        self.first_level = formation.first_level
        self.levels = {record.group: formation.first_level for record in formation.groups}
        """By group, as of the last entry that anybody has applied."""
        self._asks: dict[str, list[Ask]] = {}
        """By name of the lock."""
        self._of: dict[Process, list[Ask]] = {}
        self.tops: Counter[str] = Counter()
        self.asked: dict[tuple[str, str], Ask] = {}
        """The latest of each worker's step, by name and metadata."""
        self.left: dict[tuple[str, str], Sequence[Call]] = {}
        """Acquires of which nobody wants anything any more, with the copies that their callers hung up on."""
        self.ended: dict[str, Process] = {}
        """Calls of recipes that are over. Their process gives back what they asked for, unless it dies first."""
        self.on_entry: list[Callable[[LockMachine, int], None]] = []
        """Further checks of the rows after each entry, with its index."""
        self.hung_up: dict[tuple[str, str], float] = {}
        """When the callers of those went, over HTTP or gRPC."""
        self.robbers: set[str] = set()
        """Acquires that took a lock from its holder."""
        self.granted_once: dict[tuple[str, str], int] = {}
        """The tokens of acquires whose request ids the group has to remember, by name and metadata."""
        self.never: set[tuple[str, str]] = set()
        self.released: set[tuple[str, int]] = set()
        self.delegated: dict[str, list[int | None]] = {}
        """By name, after each entry that touched it: the first token of its delegated hold, if it had one."""
        self.recalled: dict[tuple[str, int], float] = {}
        """By name and first token of a delegated hold: when the entry that recalled it was proposed."""
        self.robberies = Robberies(world)

    def violate(self, rule: str, text: str) -> None:
        self.world.violate(Violation(rule, text))

    def call(self) -> None:
        self.world.count("operations")

    def group_of(self, name: str) -> int:
        return self._owners[slot_of(TENANT, name)]

    # What clients do.

    def client_started(self, process: Process) -> None:
        asks = self._of[process] = []

        def look() -> None:
            for ask in asks:
                if ask.believed:
                    self._one_holder(ask)
                elif ask.report is not None:
                    ask.report.notice_end()
            if len(asks) > 8:
                self._sweep(asks)

        process.on_turn = look

    def _sweep(self, asks: list[Ask]) -> None:
        over = [ask for ask in asks if not ask.open and not ask.lock.held]
        for ask in over:
            asks.remove(ask)
            self._asks[ask.lock.name].remove(ask)

    def asks(self, process: Process, lock: Belief, terms: Terms, who: str, floor: int | None = None) -> Ask:
        self.call()
        ask = Ask(self, process, lock, terms, who, self.tops[lock.name] if floor is None else floor)
        self._of[process].append(ask)
        self._asks.setdefault(lock.name, []).append(ask)
        self.asked[lock.name, who] = ask
        return ask

    def asks_of(self, name: str, who: str) -> list[Ask]:
        """Of the step that says so in its metadata; one for each of its tasks where they share a lock object."""
        one = self.asked.get((name, who))
        tasks = (self.asked.get((name, f"{who} task {number}")) for number in range(TASKS))
        return [one] if one is not None else [task for task in tasks if task is not None]

    def has_died(self, who: str) -> bool:
        """Whether the process of that step has: in the middle of a steal, of which nothing is known before it ends."""
        name = who.rpartition(".")[2]
        return any(process.name == name and not process.alive for process in self._of)

    def releases(self, name: str, token: int, *, reentrant: bool = False) -> Callable[[], None]:
        """Called before a release by the holder; the result when it was acknowledged."""
        self.call()

        def released() -> None:
            self.world.note(f"{name} with token {token} is released")
            if not reentrant:
                self.released.add((name, token))

        return released

    def is_void(self, name: str, who: str) -> bool:
        """Whether nothing may be left of this acquire: nobody wants it, and nobody was told of it on the way."""
        if who in self.ended:
            return self.ended[who].alive
        copies = self.left.get((name, who))
        return copies is not None and not any(call.told for call in copies)

    def changed_nothing(self, who: str) -> None:
        """Its caller was told so."""
        if who in self.robbers:
            self.violate("errors are honest", f"{who} was told that nothing happened, and had robbed a holder")

    def top(self, name: str) -> int:
        return self.tops[name]

    def unless_excused(self, name: str, token: int, rule: str, text: str) -> None:
        """Report a violation, unless this grant was taken away with ``now=True``."""
        if not self.robberies.is_robbed(name, token):
            self.violate(rule, text)

    def dismisses(self, name: str) -> Ask | None:
        """Somebody is about to release what another has. Who has no object to be told has agreed to it."""
        self.call()
        ask = self.surely_held(name)
        if ask is not None and not ask.is_told:
            ask.given_up = True
        return ask

    def surely_held(self, name: str) -> Ask | None:
        return next((ask for ask in self._asks.get(name, ()) if not ask.open and ask.believed), None)

    # One holder.

    def _one_holder(self, ask: Ask) -> None:
        name = ask.lock.name
        others = self._asks[name]
        if len(others) < 2:
            return
        token = ask.lock.token
        terms = ask.terms
        used = terms.permits
        for other in others:
            if other is ask or not other.believed or other.lock.token == token:
                continue
            if self.robberies.is_robbed(name, token) or self.robberies.is_robbed(name, other.lock.token):
                self.world.count("state: robbed holder beside the next one")
                continue
            used += other.terms.permits
            if terms.mode == other.terms.mode == "shared":
                continue
            if terms.mode == other.terms.mode == "permits":
                if used > terms.capacity:
                    self.violate("capacity", f"{used} of {terms.capacity} permits of {name} are believed held")
                continue
            self.violate(
                "one holder",
                f"{name} is believed held by {ask.who} (token {token}, {ask.lock.remaining():.3f} s left) and by "
                f"{other.who} (token {other.lock.token}, {other.lock.remaining():.3f} s left)",
            )

    def believers(self, group: int) -> list[Ask]:
        return [
            ask
            for name, asks in self._asks.items()
            if asks and self.group_of(name) == group
            for ask in asks
            if ask.believed
        ]
