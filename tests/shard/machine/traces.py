"""Generate random traces with few names and clients, times near deadlines, and late or duplicated requests.

Each trace has its own bias (swarm testing: Groce et al., ISSTA 2012). Some have no sessions, some have a small quota
share, and some consist mostly of steals. A trace that mixed everything would rarely reach a deep state in any one area.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

import msgspec

from holdfast_common.protocol.batches import window_options
from holdfast_common.protocol.frames import CHECKPOINT, Kind, MarkKind, Mode, Options, QuotaShare
from holdfast_common.protocol.levels import COORDINATING_LEVEL, DELEGATING_LEVEL, NEWEST
from holdfast_common.protocol.recipes import NO_RUN
from holdfast_common.protocol.redis_keys import FOREVER, KeyType, key_digest
from tests.shard.machine.steps import (
    NAMES,
    PATHS,
    PREFIXES,
    SESSIONS,
    WIDE,
    Again,
    Allot,
    Delete,
    Do,
    Elect,
    Export,
    Join,
    Look,
    Move,
    Pass,
    Pause,
    Rise,
    Step,
    Stray,
    Swap,
)

REQUESTS = (b"r" * 16, b"q" * 16, b"short")
SEALED = (SESSIONS[0] + b"1" * 8, SESSIONS[0] + b"2" * 8)
"""Two incarnations of the first session."""
LOOKS = (Kind.GET, Kind.CHECK, Kind.LIST, Kind.HOLDS, Kind.TICKETS, Kind.SESSIONS)


@dataclass(frozen=True, slots=True)
class Leaning:
    kinds: list[Kind]
    modes: list[int]
    names: list[int]
    waits: list[int]
    ttls: list[int]
    passes: list[int]
    plain: float
    steals: float
    sloppy: float
    """The probability that an operation has an invalid argument."""
    narrow: bool
    behalf: float
    """The probability that an acquire acts for a session or has a request id."""
    delegates: bool
    """Whether locks are mostly delegated."""
    deleted: bool
    """Whether tenants may be deleted and then reappear in late messages."""


def trace(rng: Random, length: int) -> list[Step]:
    leaning = _leaning(rng)
    steps: list[Step] = (
        [Rise(rng.choice([2, DELEGATING_LEVEL, COORDINATING_LEVEL, NEWEST, NEWEST]))] if rng.random() < 0.7 else []
    )
    if leaning.narrow:
        steps.append(_allot(rng))
    return _filled(rng, leaning, steps, length, [lambda: _do(rng, leaning)] * 22)


def coordinating_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace that includes marks, claims and tree locks. Some traces upgrade to level 4 while locks are
    held."""
    base, has_trees = _leaning(rng), rng.random() < 0.5
    names = rng.sample(PATHS[:5] if has_trees else PATHS[1:7], rng.choice([2, 3, 3, 5]))
    leaning = replace(base, names=list(map(NAMES.index, names)), narrow=rng.random() < 0.4)
    kinds = rng.choice([[MarkKind.OFFER], [MarkKind.OFFER], list(MarkKind)])
    makers: list[Callable[[], Step]] = [
        *[lambda: _do(rng, leaning)] * rng.choice([6, 14]),
        *[lambda: _like(rng, leaning, Kind.RELEASE)] * 3,
        *[lambda: _tree_lock(rng, leaning)] * (rng.choice([4, 14]) if has_trees else 0),
        *[lambda: _claim(rng, leaning)] * rng.choice([0, 3] if has_trees else [4, 10]),
        *[lambda: _mark(rng, leaning, kinds)] * rng.choice([0, 3] if has_trees else [1, 4, 8]),
        lambda: _proclaim(rng, leaning),
        *[lambda: _finish(rng, leaning)] * 2,
        *[lambda: _inspect(rng, leaning)] * 2,
        *[lambda: rng.choice([Swap(), Export(0)])] * rng.choice([0, 0, 1]),
    ]
    steps: list[Step] = [_allot(rng)] if leaning.narrow else []
    if rng.random() < 0.2:
        steps = _filled(
            rng, leaning, [*steps, Rise(rng.choice([1, 2, DELEGATING_LEVEL, COORDINATING_LEVEL]))], length // 3, makers
        )
    steps.append(Rise())
    while len(steps) < length:
        steps += rng.choice([_rival_claims, _marked_twice, _repeated_waits])(rng, leaning) if rng.random() < 0.6 else []
        steps = _filled(rng, leaning, steps, min(len(steps) + 20, length), makers)
    if rng.random() < 0.3:
        # In long entries, operations encounter names that have become free but have not been granted yet.
        steps = [replace(step, closes=False) if isinstance(step, Do) else step for step in steps]
    return [*steps, Delete(1), *[Pass(600_000)] * 3, Pass(86_400_000)] if leaning.deleted else steps


def moving_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace with marks and claims, in which the slots of its names leave the group and return."""
    steps = coordinating_trace(rng, length)
    if rng.random() < 0.6:  # All claims follow the slot table.
        claims = [at for at, step in enumerate(steps) if isinstance(step, Do) and step.kind == Kind.CLAIM]
        for at in claims:
            steps[at] = replace(steps[at], back=rng.choice([3, 5]))
    return _with_moves(rng, steps)


def splitting_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace in which slots move without their busy names. In some, whole slots have moved before."""
    steps = rng.choice([trace, moving_trace, moving_trace, keys_trace, jobs_trace, pauses_trace])(rng, length)
    if not any(isinstance(step, Move) for step in steps):
        steps = _with_moves(rng, steps)
    used = sorted({step.name for step in steps if isinstance(step, Do)})
    first = rng.choice([0, 0, rng.randrange(len(steps))])
    split: list[Step] = [*steps[:first], Rise()]
    for step in steps[first:]:
        if not isinstance(step, Move):
            split.append(step)
        elif step.action == "import":
            staying = tuple(name for name in used if rng.random() < 0.2)
            # Without the import, the next export finds only stragglers.
            split += [replace(step, names=staying, splits=True)] * (rng.random() < 0.7)
        else:
            split.append(replace(step, closes=step.closes or step.action == "end", splits=True))
    return split


def _with_moves(rng: Random, steps: list[Step]) -> list[Step]:
    names = tuple(sorted({step.name for step in steps if isinstance(step, Do) and step.kind == Kind.ACQUIRE}))
    moved: list[Step] = []
    due: list[Step] = []
    for step in steps:
        moved.append(step)
        due = due or _one_move(rng, names)
        while due and rng.random() < 0.5:
            moved.append(due.pop(0))
    return moved


def sessions_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace in which small quota shares meet sessions that count here, in another group, or here later."""
    steps: list[Step] = []
    for step in trace(rng, length):
        while isinstance(step, Do) and rng.random() < 0.4:
            options = Options(session=rng.choice(SESSIONS), now=True)
            kind = rng.choice([Kind.OPEN, Kind.OPEN, Kind.COUNT, Kind.END])
            steps.append(Do(kind, step.who, lease=rng.randrange(3) * (kind == Kind.OPEN), options=options))
        if rng.random() < 0.05:
            steps.append(Allot(1, 100, 100, rng.randrange(3)))
        steps.append(step)
    return steps


def keys_trace(rng: Random, length: int) -> list[Step]:
    """Return any other trace, with writes of Redis clients to the names that it uses."""
    steps: list[Step] = []
    ttls = rng.choice([[1, 300], [300, 1000, FOREVER], [60_000, FOREVER]])
    for step in rng.choice([trace, coordinating_trace, moving_trace, moving_trace])(rng, length):
        while isinstance(step, Do) and rng.random() < 0.3:
            steps.append(_key_write(rng, step, ttls))
        steps.append(step)
    return steps


def polls_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace with keys, in which routers report the polls that they have refused."""
    steps: list[Step] = []
    for step in keys_trace(rng, length):
        if isinstance(step, Do) and rng.random() < 0.2:
            steps.append(replace(step, kind=Kind.POLLED, options=Options(limit=rng.choice([0, 1, 7, 1_000_001]))))
        steps.append(step)
    return steps


def pauses_trace(rng: Random, length: int) -> list[Step]:
    """Return any other trace, in which tenants are paused for a while, and new clients arrive meanwhile."""
    make = rng.choice([trace, coordinating_trace, coordinating_trace, keys_trace, sessions_trace, jobs_trace])
    steps: list[Step] = [Rise()] if rng.random() < 0.8 else []
    for step in make(rng, length):
        if rng.random() < 0.2:
            steps.append(Pause(rng.choice([(), (), (1,), (1,), (2, 1), (2, 3)])))
        if rng.random() < 0.04:
            steps += rng.choice([[Export(1)], [Join(2), replace(_like(rng, _leaning(rng), Kind.ACQUIRE), who=-1)]])
        steps.append(step)
    return steps


def restrictions_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace whose pauses have restrictions."""
    steps = pauses_trace(rng, length)
    return [replace(step, restricted=step.tenants) if isinstance(step, Pause) else step for step in steps]


def _key_write(rng: Random, near: Do, ttls: list[int]) -> Do:
    values, types = [b"v", b"value"], [KeyType.STRING, KeyType.STRING, KeyType.SORTED_SET]
    kind, request = rng.choice([Kind.CREATE, Kind.UPDATE]), b""
    if kind == Kind.UPDATE:
        request = rng.choice([b"", key_digest(rng.choice(types), rng.choice(values))])
        types, ttls = [*types, 0, 0, KeyType.FREE, KeyType.FREE], [*ttls, 0]
    if rng.random() < 0.05:
        types, ttls = [*types, -1, 4], [*ttls, -1, 0, FOREVER - 1]
    options = Options(mode=int(rng.choice(types)), metadata=rng.choice(values), request=request)
    options.limit = rng.choice([0, 0, 200, 1000, 60_000])
    options.steal = not options.limit
    if options.mode == KeyType.SORTED_SET:
        options.metadata = rng.choice([options.metadata, options.metadata, bytes(1025), bytes(3000), bytes(16_385)])
    lease = rng.choice([0, 0, 1, 1, 2]) if kind == Kind.UPDATE else 0
    back = rng.choice([0, 0, 1, 1, 2])
    return replace(near, kind=kind, lease=lease, back=back, ttl=rng.choice(ttls), options=options)


def _one_move(rng: Random, names: tuple[int, ...]) -> list[Step]:
    overrides, closes = rng.random() < 0.6, rng.random() < 0.7
    steps = [
        Move("pause", names, rng.choice([0, 100, 250, 4000]), overrides, closes),
        Pass(rng.choice([0, 100, 1000, 60_000])),
        Move("export", names, end_old_claims=overrides),
        Move("end", closes=closes),
    ]
    return [
        *(step for step in steps if rng.random() < 0.8),
        Move("import", amount=rng.choice([0, 7, 2000]), closes=closes),
    ]


def _filled(
    rng: Random, leaning: Leaning, steps: list[Step], length: int, operations: list[Callable[[], Step]]
) -> list[Step]:
    makers: list[Callable[[], Step]] = [
        *operations,
        *[lambda: Pass(rng.choice(leaning.passes), rng.random() < 0.7)] * 5,
        *[lambda: Again(rng.choice([0, 0, 0, 1, 2, 5, 9]))] * 2,
        *[lambda: Look(rng.choice(LOOKS), rng.randrange(4), rng.randrange(4), _back(rng), rng.randrange(3))] * 2,
        lambda: _rare(rng, leaning),
    ]
    while len(steps) < length:
        steps += rng.choice(FRAGMENTS)(rng, leaning) if rng.random() < 0.05 else [rng.choice(makers)()]
    return steps


def _leaning(rng: Random) -> Leaning:
    letting_go = [Kind.RELEASE] * rng.choice([2, 5])
    taking = [Kind.FORCE] * rng.choice([0, 0, 1, 3])
    letting_go += [Kind.RENEW] * rng.choice([0, 0, 2]) + [Kind.SETTLE] * rng.choice([0, 1, 3])
    sessions = [Kind.OPEN] * rng.choice([0, 1, 2]) + [Kind.END] * rng.choice([0, 1, 2])
    rest = [Kind.KEEPALIVE] * rng.choice([0, 1, 3]) + [Kind.CANCEL] * rng.choice([0, 1, 2])
    modes = rng.choice(
        [[0], [0, 1], [0, 2], [2], [1, 2], [0, 3], [3, 3, 0, 1], [0, 1, 2, 3], [0, 1, 2, 3], [0, 0, 0, 1, 2, 3]]
    )
    delegates = rng.random() < 0.25
    return Leaning(
        kinds=[Kind.ACQUIRE] * 8 + letting_go + taking + sessions + rest,
        modes=modes if not delegates else [0],
        names=rng.choice([[0], [0, 0, 1], [0, 1, 2]]),
        waits=rng.choice([[0, 60_000], [0, 200, 700], [60_000], [200, 700, 60_000]]),
        ttls=rng.choice([[1000], [300, 1000], [100, 300], [100, 1000, 60_000], [60_000]]),
        passes=rng.choice([[1, 99, 100], [100, 200, 700], [100, 300, 1000], [1, 100, 60_000], [100, 1000, 600_000]]),
        plain=rng.choice([0.2, 0.5, 1.0]) if not delegates else 1.0,
        steals=rng.choice([0.0, 0.1, 0.5]),
        sloppy=rng.choice([0.0, 0.05, 0.2]),
        narrow=rng.random() < 0.3,
        behalf=rng.choice([0.0, 0.0, 0.3]),
        delegates=delegates,
        deleted=rng.random() < 0.1,
    )


def _back(rng: Random) -> int:
    return rng.choice([0, 0, 0, 0, 1, 1, 2, 3])


def _tokens(rng: Random, leaning: Leaning, sloppy: bool) -> int:
    """Return the value that tells ``lockstep`` whether an acquire requests a delegated hold."""
    if leaning.delegates:
        return rng.choice([0, 2, 2, 3, 3])
    return 4 if sloppy else _back(rng)


def _do(rng: Random, leaning: Leaning) -> Do:
    kind = rng.choice(leaning.kinds)
    sloppy = rng.random() < leaning.sloppy
    ttls = [*leaning.ttls, 99] if sloppy else leaning.ttls
    options = _options(rng, leaning, kind, sloppy)
    if options is not None and options.mode == Mode.CACHE:
        ttls = [100, 300, 1000]
    return Do(
        kind=rng.choice([kind, kind, Kind.GET]) if sloppy else kind,
        who=rng.choice([0, 1, 2, 0, 1, 2, 3, 4]),
        name=rng.randrange(6) if sloppy else rng.choice(leaning.names),
        lease=0 if rng.random() < leaning.plain else rng.choice([1, 1, 2]),
        back=_back(rng) if kind != Kind.ACQUIRE else _tokens(rng, leaning, sloppy),
        ttl=rng.choice(ttls),
        wait=-1 if sloppy and rng.random() < 0.1 else rng.choice(leaning.waits),
        options=options,
        unanswered=_back(rng),
        late=rng.random() < 0.06,
        closes=rng.random() < 0.75,
    )


def _options(rng: Random, leaning: Leaning, kind: Kind, sloppy: bool) -> Options | None:
    reason = "r" * 257 if sloppy and rng.random() < 0.2 else rng.choice(["", "deploy"])
    if kind in (Kind.FORCE, Kind.END):
        session = b"" if kind == Kind.FORCE or rng.random() < 0.4 else rng.choice(SESSIONS[:3])
        return Options(session=session, now=rng.random() < 0.5, reason=reason, mode=int(not reason))
    if kind in (Kind.RENEW, Kind.KEEPALIVE):
        return Options(session=rng.choice(SESSIONS)) if rng.random() < 0.4 else None
    if kind == Kind.OPEN and sloppy:
        return Options(session=rng.choice(SESSIONS), metadata=b"m" * rng.choice([4, 1024, 1025]))
    mode = rng.choice(leaning.modes)
    if kind != Kind.ACQUIRE or (mode == Mode.EXCLUSIVE and rng.random() < (0.8 if leaning.delegates else 0.3)):
        return None
    return Options(
        mode=mode if not sloppy else rng.choice([mode, 4, -1]),
        permits=rng.choice([1, 1, 2, 3]),
        capacity=3 if rng.random() < 0.9 else rng.choice([2, 4, 1_000_001]),
        metadata=rng.choice([b"", b"host-1"]) if not sloppy else b"m" * 1025,
        lock_delay_ms=rng.choice([0, 0, 150]) if mode != Mode.CACHE or sloppy else 0,
        reentrant=mode != Mode.CACHE and rng.random() < 0.3,
        steal=mode != Mode.CACHE and rng.random() < leaning.steals,
        now=rng.random() < 0.4,
        reason=reason,
        session=rng.choice(SESSIONS) if rng.random() < leaning.behalf else b"",
        request=rng.choice(REQUESTS) if mode != Mode.CACHE and rng.random() < leaning.behalf else b"",
    )


def _like(rng: Random, leaning: Leaning, kind: Kind) -> Do:
    return _do(rng, replace(leaning, kinds=[kind]))


def _tree_lock(rng: Random, leaning: Leaning) -> Do:
    step = _like(rng, leaning, Kind.ACQUIRE)
    given, mode = step.options or Options(), rng.choice([Mode.TREE, Mode.TREE_SHARED]).value
    options = Options(mode=mode, session=given.session, request=given.request, change=rng.choice([b"", b"key web"]))
    if rng.random() < leaning.sloppy:
        options.steal, options.reentrant, options.lock_delay_ms = given.steal, given.reentrant, given.lock_delay_ms
        step = replace(step, name=rng.randrange(len(NAMES)))
    return replace(step, options=options)


def _claim(rng: Random, leaning: Leaning) -> Do:
    step = _like(rng, leaning, Kind.CLAIM)
    names = [NAMES[name] for name in rng.choices(leaning.names, k=rng.choice([1, 2, 3]))]
    options = Options(metadata=rng.choice([b"", b"worker"]), lock_delay_ms=rng.choice([0, 0, 150]))
    if rng.random() < leaning.sloppy:
        options.cursor, options.steal = "\n".join(rng.sample(NAMES, rng.randrange(3))), rng.random() < 0.2
        return replace(step, name=rng.randrange(len(NAMES)), options=options)
    prefixes = [prefix for prefix in PREFIXES if names[0].startswith(prefix)]
    prefix = rng.choice(prefixes) if prefixes and rng.random() < 0.5 else ""
    options.cursor = "" if prefix else "\n".join(names)
    return replace(step, name=NAMES.index(prefix), lease=0, options=options)


def _mark(rng: Random, leaning: Leaning, kinds: list[MarkKind]) -> Do:
    step = _like(rng, leaning, rng.choice([Kind.MARK] * 8 + [Kind.WITHDRAW] * 3 + [Kind.UNMARK]))
    if step.kind != Kind.MARK:
        return replace(step, back=rng.choice([0, 1, 1, 1, 2]))
    fields = {"lease": rng.choice(kinds).value, "back": rng.randrange(3), "ttl": rng.choice([0, 0, 1, 300, 60_000])}
    if rng.random() < leaning.sloppy:
        fields[rng.choice(list(fields))] = rng.choice([-1, -(1 << 63), (1 << 64) - 1])
    return replace(step, **fields)


def _finish(rng: Random, leaning: Leaning) -> Do:
    kind = rng.choice([MarkKind.WINDOW, MarkKind.OFFER] * 4 + [MarkKind.GATE]).value
    return replace(_like(rng, leaning, Kind.FINISH), lease=kind, wait=rng.choice([0, 1, 2, 3, -1]))


def _proclaim(rng: Random, leaning: Leaning) -> Do:
    return replace(_like(rng, leaning, Kind.PROCLAIM), options=Options(metadata=rng.choice([b"", b"v", b"value"])))


def _inspect(rng: Random, leaning: Leaning) -> Look:
    kind = rng.choice([Kind.GET, Kind.LIST, Kind.WAITERS, Kind.HISTORY, Kind.CONTENDED])
    name = rng.choice(leaning.names) if rng.random() < 0.8 else rng.randrange(len(NAMES))
    return Look(kind, rng.randrange(4), name, limit=rng.randrange(3))


def _allot(rng: Random) -> Allot:
    step = Allot(
        rng.choice([1, 1, 2]), rng.choice([1, 2, 3, 100]), rng.choice([1, 2, 100]), rng.choice([1, 2, 100]),
        rng.random() < 0.8, rng.choice([WIDE, WIDE, (rng.choice([0, 1, 2]), 300, 3), (2, 2000, 4)]),
    )  # fmt: skip
    return replace(step, hands_over=step.waiters != 2)  # Another random number would change the trace of every seed.


def _stray(rng: Random) -> Stray:
    quota_share = QuotaShare(rng.choice([0, 1, 2]), 1 << 40, 0, 0, 0) if rng.random() < 0.5 else None
    kind = rng.choice([Kind.ACQUIRE, Kind.ALLOT])
    if rng.random() < 0.7:
        return Stray(kind, rng.choice([1, 2, -1]), rng.choice([None, 0, 3]), quota_share)
    # The only valid operation of the service is a correct quota share, which has its own step.
    return Stray(Kind.ACQUIRE, 0, None, quota_share)


def _rare(rng: Random, leaning: Leaning) -> Step:
    rare: list[Step] = [
        Elect(rng.random() < 0.4), Elect(), Swap(), Export(rng.choice([1, 100, 1000, 4000])),
        Rise(), Join(rng.choice([1, 2, 3])), _allot(rng) if leaning.narrow else Swap(), _stray(rng), _stray(rng),
    ]  # fmt: skip
    if leaning.deleted:
        rare += [Delete(rng.choice([1, 2, 2])), Delete(2), Pass(600_000), Pass(600_000)]
    return rng.choice(rare)


# Fragments: sequences of related steps that random choice would rarely produce.


def _early_cancel(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which a cancel overtakes its acquire."""
    who, name, lease = rng.randrange(4), rng.choice(leaning.names), rng.choice([0, 0, 1])
    acquire = Do(Kind.ACQUIRE, who, name, lease, wait=rng.choice(leaning.waits), late=True, unanswered=1)
    cancel = Do(Kind.CANCEL, who, name, lease, unanswered=rng.choice([1, 1, 2, 0]))
    return [acquire, cancel, Again(rng.choice([1, 1, 0]))]


def _reentry(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which a session acquires a name twice and releases it once or twice."""
    who, name = rng.randrange(4), rng.choice(leaning.names)
    opening = Do(Kind.OPEN, who, back=rng.randrange(3), ttl=rng.choice(leaning.ttls))
    acquire = Do(Kind.ACQUIRE, who, name, 1, options=Options(reentrant=True), unanswered=rng.choice([0, 3]))
    letting_go = Do(rng.choice([Kind.RELEASE, Kind.CANCEL]), who, name, 1, unanswered=rng.choice([0, 4]))
    again: Step = letting_go if rng.random() < 0.5 else Again(0)
    return [opening, acquire, acquire, letting_go, again]


def _robbed_session(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which a session stays alive while one of its locks is stolen."""
    who, name, ttl = rng.randrange(3), rng.choice(leaning.names), rng.choice(leaning.ttls)
    theft = Do(Kind.ACQUIRE, who + 1, name, wait=60_000, ttl=60_000, options=Options(steal=True))
    taking = rng.choice(
        [theft, Do(Kind.FORCE, who + 1, name), Do(Kind.END, who + 1, options=Options(session=SESSIONS[0]))]
    )
    alive: list[Step] = [Pass(ttl // 2), Do(Kind.KEEPALIVE, who, lease=1, ttl=ttl), Pass(ttl // 2), Pass(ttl // 2)]
    return [Do(Kind.OPEN, who, ttl=ttl), Do(Kind.ACQUIRE, who, name, 1), taking, *alive]


def _ended_while_it_waits(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which another client ends a session while it waits for a lock."""
    who, name = rng.randrange(3), rng.choice(leaning.names)
    held = Do(Kind.ACQUIRE, who + 1, name, ttl=60_000, options=Options(steal=True, now=True))
    waiting = Do(Kind.ACQUIRE, who, name, 1, wait=60_000)
    ending = Do(Kind.END, who + 1, options=Options(session=SESSIONS[0], now=rng.random() < 0.3), closes=False)
    return [Do(Kind.OPEN, who, ttl=60_000), held, waiting, waiting, ending, Do(Kind.RELEASE, who + 1, name)]


def _back_from_deletion(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which a new client registers for a tenant that has just been deleted."""
    if not leaning.deleted:
        return []
    tenant = rng.choice([1, 2])
    return [Delete(tenant), Join(tenant)]


def _delegated(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which other clients need a delegated lock, and its client or another one settles or releases
    it."""
    who, name = rng.randrange(3), rng.choice(leaning.names)
    others = [
        Do(Kind.ACQUIRE, who + 1, name, wait=rng.choice([0, 0, 60_000])),
        Do(Kind.ACQUIRE, who + 2, name, options=Options(steal=True, now=rng.random() < 0.5)),
        Do(Kind.FORCE, who + 1, name, back=_back(rng), options=Options(now=rng.random() < 0.5)),
        Do(Kind.RELEASE, who + 1, name, back=_back(rng)),
        Look(Kind.GET, who + 1, name),
        Look(Kind.CHECK, who + 1, name, back=_back(rng)),
        Pass(rng.choice([1, 700, 2000])),
        Do(Kind.KEEPALIVE, who, ttl=60_000),
    ]
    answer = Do(
        rng.choice([Kind.SETTLE, Kind.SETTLE, Kind.RELEASE]), who + rng.choice([0, 0, 1]), name, back=_back(rng)
    )
    freeing = Do(Kind.ACQUIRE, who, name, options=Options(steal=True, now=True))
    letting_go = Do(Kind.RELEASE, who, name)
    delegated = Do(Kind.ACQUIRE, who, name, back=rng.choice([2, 3]), ttl=rng.choice([1000, 60_000, 60_001]))
    return [freeing, letting_go, delegated, *rng.choices(others, k=rng.randrange(1, 4)), answer]


def _kept_by_another(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which one client renews and releases another client's hold."""
    who, name = rng.randrange(3), rng.choice(leaning.names)
    renewal = Do(Kind.RENEW, who + 1, name, ttl=1000)
    freeing = Do(Kind.ACQUIRE, who, name, options=Options(steal=True, now=True))
    between = [Pass(700), renewal, Do(Kind.RENEW, who + 2, name, ttl=1000), Do(Kind.KEEPALIVE, who), Swap()]
    return [freeing, renewal, *rng.choices(between, k=rng.randrange(4)), Pass(700), Do(Kind.RELEASE, who + 1, name)]


def _sealed(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which a sealed session is used with its own incarnation and with a different one."""
    who, name = rng.randrange(3), rng.choice(leaning.names)
    kinds = rng.choices([Kind.SEAL, Kind.KEEPALIVE, Kind.ACQUIRE, Kind.RENEW, Kind.END], k=4)
    uses = [Do(kind, who + 1, name, options=Options(session=rng.choice(SEALED))) for kind in kinds]
    return [Do(Kind.OPEN, who), Do(Kind.SEAL, who, back=_back(rng), options=Options(session=SEALED[0])), *uses]


def _late_copies(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which copies of a request arrive while its hold or ticket ends and other clients take the
    lock."""
    who, name = rng.randrange(2), rng.choice(leaning.names)
    options = Options(steal=rng.random() < 0.7, now=rng.random() < 0.3, request=REQUESTS[0])
    copy = Do(Kind.ACQUIRE, who, name, back=1, wait=rng.choice([0, 200]), options=options)
    other = Do(Kind.ACQUIRE, 2, name, wait=60_000)
    between = [
        other,
        Do(Kind.RELEASE, 2, name),
        Do(Kind.CANCEL, who, name),
        Do(Kind.FORCE, 2, name),
        Pass(1000),
        Swap(),
    ]
    return [*rng.choices([other], k=rng.randrange(2)), copy, *rng.choices(between, k=rng.randrange(1, 4)), other, copy]


def _repeated_waits(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which other clients repeat waiting requests, now and then with other terms."""
    few = replace(leaning, names=[rng.choice(leaning.names)], waits=[0, 200, 60_000, 60_000, 60_000], sloppy=0.0)
    makers = [_claim, _tree_lock, lambda rng, few: _like(rng, few, Kind.ACQUIRE)]
    steps: list[Step] = [Do(Kind.ACQUIRE, 2, few.names[0])]
    waits = [rng.choice(makers)(rng, few) for _ in REQUESTS]
    for _ in range(8):
        index = rng.randrange(len(waits))
        step = waits[index] if rng.random() < 0.8 else rng.choice(makers)(rng, few)
        options = msgspec.structs.replace(step.options or Options(), request=REQUESTS[index], now=False)
        steps.append(replace(step, who=rng.randrange(3), wait=rng.choice(few.waits), options=options))
    return [*steps, Do(Kind.RELEASE, 2, few.names[0])]


def _rival_claims(rng: Random, leaning: Leaning) -> list[Step]:
    """Return steps in which several claims wait for two names that holders, agents and negative caches occupy."""
    few = replace(leaning, names=rng.sample(leaning.names, 2), waits=[200, 60_000, 60_000])
    ways = [None, None, Options(mode=Mode.CACHE.value), Options(lock_delay_ms=150)]
    taken = [Do(Kind.ACQUIRE, 0, name, back=rng.choice([0, 2]), options=rng.choice(ways)) for name in few.names]
    others = [_mark(rng, few, [MarkKind.OFFER]), *(_claim(rng, few) for _ in range(4))]
    freeing = rng.choice([Do(Kind.RELEASE, 0, few.names[0]), Pass(1000)])
    return [*taken, *rng.sample(others, len(others)), freeing]


def _marked_twice(rng: Random, leaning: Leaning) -> list[Step]:
    name, kind = rng.choice(leaning.names), rng.choice(list(MarkKind)).value
    return [Do(Kind.MARK, who, name, kind, rng.randrange(3), rng.choice([0, 300, 1000])) for who in range(2)]


def _job_run(rng: Random, name: int) -> list[Step]:
    """Return the steps of one run of a job, by a current or a released SDK, and any way in which it can end."""
    who, ttl = rng.randrange(2), rng.choice([0, 300, 1000, 300_400])
    window = rng.choice([0, 0, 0, 7000, 9500, NO_RUN, -2, 2**53])
    options = window_options(rng.choice([0, 0, 200, 400_000, -1]), window)
    value = 1000 * rng.randrange(9) + rng.randrange(3)
    marks = [Do(Kind.MARK, who, name, MarkKind.WINDOW, each, ttl, options=options) for each in (0, value)]
    endings: list[Step] = [
        *(Do(Kind.RELEASE, who, name, ttl=report) for report in (0, 0, 0, rng.randrange(7))),
        Do(Kind.FINISH, who, name, MarkKind.WINDOW, ttl=ttl, wait=value),
        Do(rng.choice([Kind.FORCE, Kind.UNMARK, Kind.CANCEL]), who, name),
        Pass(1000),
    ]
    later = Pass(rng.choice([0, 100, 500, 2500]))
    return [Do(Kind.ACQUIRE, who, name), *marks[rng.randrange(2) : rng.randrange(1, 3)], rng.choice(endings), later]


def jobs_trace(rng: Random, length: int) -> list[Step]:
    """Return a trace with moves or claims, into which runs of jobs are mixed."""
    steps = rng.choice([moving_trace, coordinating_trace])(rng, length // 2)
    names = [step.name for step in steps if isinstance(step, Do)] or [0]
    for position in sorted(rng.choices(range(len(steps) // 3, len(steps) + 1), k=8), reverse=True):
        steps[position:position] = _job_run(rng, rng.choice(names))
    return steps


def checkpoints_trace(rng: Random, length: int) -> list[Step]:
    """Return any other trace, in which holders and former holders save checkpoints, and operators delete them."""
    make = rng.choice([trace, trace, coordinating_trace, keys_trace, pauses_trace, splitting_trace, splitting_trace])
    steps: list[Step] = [Rise()] if rng.random() < 0.9 else []
    for step in make(rng, 2 * length // 3):
        steps.append(step)
        while isinstance(step, Do) and rng.random() < (0.55 if step.kind == Kind.ACQUIRE else 0.3):
            steps.append(_checkpoint_step(rng, step))
        if isinstance(step, Move) and step.action == "import" and step.splits and rng.random() < 0.4:
            steps += _large_checkpoints(rng)
    return steps


def _save(near: Do, sequence: int, data: bytes, back: int = 0) -> Do:
    return replace(near, kind=Kind.MARK, lease=CHECKPOINT, back=back, options=Options(metadata=data, limit=sequence))


def _checkpoint_step(rng: Random, near: Do) -> Step:
    sequence, data = rng.choice([1, 1, 2, 2, 3, 4]), rng.choice([b"", b"x", b"x", b"y", b"offset", bytes(1024)])
    if rng.random() < 0.05:
        sequence, data = rng.choice([(0, data), (-1, data), (1 << 63, data), (sequence, bytes(1025))])
    near = replace(near, who=rng.choice([near.who, rng.randrange(4)]), late=rng.random() < 0.1)
    others: list[Step] = [
        replace(near, kind=Kind.UNMARK, lease=rng.choice([0, CHECKPOINT, CHECKPOINT]), options=None),
        Look(rng.choice([Kind.GET, Kind.LIST]), near.who, near.name),
        rng.choice([Swap(), Export(0), Do(Kind.RELEASE, near.who, near.name)]),
    ]
    return _save(near, sequence, data, _back(rng)) if rng.random() < 0.7 else rng.choice(others)


def _large_checkpoints(rng: Random) -> list[Step]:
    """Return steps that leave large checkpoints on free names, which share a hash or a slot, and then move them."""
    pool = rng.choice([("a", "b5239", "{a}c"), PATHS[:3], PATHS[5:7]])
    names, steps = tuple(NAMES.index(name) for name in rng.sample(pool, 2)), []
    for name in names:
        taking = Do(Kind.ACQUIRE, 0, name, back=1, options=Options(steal=True, now=True))
        steps += [taking, _save(taking, 1, bytes(1024)), Do(Kind.RELEASE, 0, name)]
    return [*steps, *[Move("export", names, splits=True)] * rng.choice([1, 2])]


FRAGMENTS = (
    _early_cancel, _reentry, _robbed_session, _ended_while_it_waits, _back_from_deletion, _delegated, _delegated,
    _kept_by_another, _sealed, _late_copies,
)  # fmt: skip
