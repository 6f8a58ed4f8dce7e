"""Locks that the agent holds for processes: how they are granted, renewed, lost and given back.

A lock of a process is a hold of the agent's own client of the service, so that what many processes ask for at once
leaves together, and leases are renewed together.
"""

from __future__ import annotations

from collections import Counter
from copy import copy
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final, Protocol

from holdfast._client.negative_cache import NegativeCache
from holdfast.core.agent_refusals import lock_refusal_of
from holdfast.core.call import Call, LeaseAnswer, LeaseCall, Nobody
from holdfast.core.client import ClientCore
from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import RENEWALS_PER_TTL
from holdfast.core.lock import HELD, LOST
from holdfast.core.refusals import refusal
from holdfast.core.runtime import RETRY_MS_MAX, Waiter
from holdfast.core.trace import TraceContext
from holdfast.errors import HoldfastError, LockLost, Unavailable
from holdfast.protocol.agent import IDLE_LOCKS, MAX_HOLD_MS_DEFAULT, Acquire, AgentMsg, ClaimedHold, Held, Lost
from holdfast.protocol.frames import LEFT, SDK_HELD, Kind, Options, Reason, Status, encode
from holdfast.protocol.levels import DELEGATING
from holdfast.protocol.limits import DELEGATED_TTL_MS_MAX, ENDED_REASON_MS
from holdfast.protocol.messages import Msg, Welcome

from .idle import UNRENEWED_SHARE, IdleLocks
from .saved import SavedAdoptedLock, SavedKey, SavedOwnLock, SavedRelease, SavedReply
from .tracing import OpenSpan

DETACHED_MS: Final = 600_000.0
"""How long locks are renewed for a process that lives and has closed all its connections, as a daemon does that closes
what it finds open."""

_HELD = int(AgentMsg.HELD)
_DONE = int(AgentMsg.DONE)
_REFUSED = int(Msg.REFUSED)


class Outlet(Protocol):
    """A connection to a process."""

    def send(self, kind: int, group: int, request: int, body: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class Settings:
    idle_locks: int = IDLE_LOCKS
    """Locks that are kept, of each API key, for the next process that asks; 0: none."""
    max_hold_ms: int = MAX_HOLD_MS_DEFAULT
    """How long a lock is renewed at most without a sign of life from its process."""


DEFAULTS: Final = Settings()


class Upstream:
    """The client of one API key, with what its processes share."""

    def __init__(self, core: ClientCore, settings: Settings = DEFAULTS) -> None:
        self.core = core
        self.settings = settings
        self.idle = IdleLocks(core, settings.idle_locks)
        self.cache = NegativeCache(core)
        self.refusal: HoldfastError | None = None
        """The error with which the service refuses the API key, if it does."""
        self.reads: set[Reply] = set()
        """Those that wait for the service."""
        self.adopted: dict[tuple[str, int], AdoptedLock] = {}
        """What processes held through an agent that is gone."""
        self._releases: dict[SavedRelease, None] = {}
        self.granted = 0
        self.granted_here = 0
        """Without asking the service."""
        self.operations = 0
        self.merged = 0
        """Those that were answered together with others."""
        self.events: Counter[str] = Counter()
        """For metrics: by their name, and after a dot the value of their label."""
        self._answered_ms = 0.0
        self._alone = False

    def counts(self) -> dict[str, int]:
        """Since the agent was started."""
        return {
            "operations": self.operations,
            "merged": self.merged,
            "granted": self.granted,
            "granted_here": self.granted_here,
            "recalls": self.idle.recalls,
        }

    def check_acquire(self, name: str, options: Options | None) -> None:
        """Raise the error with which the service would refuse this acquire for its API key."""
        if self.refusal is not None:
            raise copy(self.refusal)
        self.core.check_acquire(name, options)

    def knows_free(self, name: str) -> bool:
        """Nothing is told under a key that the service refuses."""
        return self.idle.is_open and self.cache.knows(name)

    def release_when_due(self, release: SavedRelease) -> None:
        self._releases[release] = None
        self.core.after(release.due_ms - self.core.clock(), partial(self._release, release))

    def _release(self, release: SavedRelease) -> None:
        self._releases.pop(release, None)
        Call(self.core, Nobody(), int(Kind.RELEASE), release.name, release.token)

    @property
    def is_settled(self) -> bool:
        """Whether it can be saved. What is repeated under a key that the service refuses would never end."""
        return self.core.is_settled and not self.reads and not (self.core.repeats and self.idle.is_open)

    def save(self, key: str, welcome: Welcome | None) -> SavedKey:
        counts = {**self.counts(), **self.events}
        return SavedKey(key, welcome, self.core.save(), self.idle.save(), counts, tuple(self._releases))

    def resume(self, saved: SavedKey) -> None:
        """What an earlier run had; before its processes are resumed."""
        self.core.resume(saved.client)
        if saved.welcome is not None:
            # Processes ask before there is a router, which would refuse all of them for one name that is not allowed.
            self.core.restrict(saved.welcome.role, saved.welcome.prefix)
        self.idle.resume(saved.idle)
        for release in saved.releases:
            self.release_when_due(release)
        counts = saved.counts
        self.operations, self.merged = counts["operations"], counts["merged"]
        self.granted, self.granted_here = counts["granted"], counts["granted_here"]
        self.idle.recalls = counts.get("recalls", 0)
        self.events.update({name: counts[name] for name in counts.keys() - self.counts().keys()})

    def count(self) -> None:
        """An operation was answered. Those of one message have one time."""
        self.operations += 1
        if self.core.now_ms != self._answered_ms:
            self._answered_ms, self._alone = self.core.now_ms, True
        else:
            self.merged += 2 if self._alone else 1
            self._alone = False


class Reply:
    """The answer that a process waits for. As a waiter of the core's: DONE when it ends well."""

    __slots__ = ("arrived_ms", "number", "outlet", "span", "trace", "upstream")

    def __init__(self, outlet: Outlet, number: int, upstream: Upstream) -> None:
        self.outlet = outlet
        self.number = number
        self.upstream = upstream
        self.arrived_ms = upstream.core.clock()
        self.trace: TraceContext | None = None
        """Of a sampled request: what travels with it to the service."""
        self.span: OpenSpan | None = None

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        self.upstream.count()
        self.outlet.send(_DONE, 0, self.number, b"")
        if self.span is not None:
            self.span.end()

    def set_exception(self, exception: BaseException, /) -> None:
        assert isinstance(exception, HoldfastError)
        if isinstance(exception, Unavailable) and self.upstream.refusal is not None:
            # The request found no router because the key has ended.
            definite, exception = exception.definite, copy(self.upstream.refusal)
            exception.definite = definite
        self.outlet.send(_REFUSED, 0, self.number, encode(lock_refusal_of(exception)))
        if self.span is not None:
            self.span.end(exception)

    def done_here(self) -> None:
        """The service need not know of it."""
        self.outlet.send(_DONE, 0, self.number, b"")
        if self.span is not None:
            self.span.end(local=True)

    def held(self, token: int, until_ms: float) -> float:
        """Returns the end of the lease as the process is told it, which reckons from before it sent its request."""
        remaining_ms = max(int(until_ms - self.arrived_ms), 0)
        self.outlet.send(_HELD, 0, self.number, encode(Held(token, remaining_ms)))
        if self.span is not None:
            self.span.end(token=token)
        return self.arrived_ms + remaining_ms


class _Nowhere:
    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        """Nobody is to be told."""


_NOWHERE: Final = _Nowhere()


class Holder:
    """What one process has and awaits. Its locks are its own, not those of a connection."""

    def __init__(self, upstream: Upstream) -> None:
        self.upstream = upstream
        """The client for its new requests. It changes when the key in a key file is replaced."""
        self.listeners: dict[Outlet, int] = {}
        """With the request number of their LISTEN."""
        self.asked: dict[int, OwnLock] = {}
        """What it awaits, by id."""
        self.held: dict[tuple[str, int], HeldLock] = {}
        """By name and token: names of two groups may have the same."""
        self.deserted_ms = inf
        """From then on nothing is renewed, for it has no connection any more."""
        self.hands_over = False
        """Whether it sends HAND_OVER before it exits, so that an end without that message is a crash."""


class HeldLock:
    """What a process holds, or has lost and not let go of."""

    __slots__ = (
        "alive_ms", "is_silent", "lost_ms", "max_hold_ms", "may_be_unknown", "name", "process", "renews", "token",
        "told_ms", "upstream",
    )  # fmt: skip
    is_released = False
    """Whether its process has let go of it, and nobody knows whether an agent that is gone has heard of that."""

    def __init__(self, process: Holder, upstream: Upstream, name: str, max_hold_ms: int, renews: bool) -> None:
        self.process = process
        self.upstream = upstream
        """The client through which the lock was acquired, and is renewed and released."""
        self.name = name
        self.renews = renews
        self.token = 0
        limit_ms = upstream.settings.max_hold_ms
        self.max_hold_ms = min(max_hold_ms or limit_ms, limit_ms)
        self.alive_ms = 0.0
        """When the process last gave a sign of life for this lock."""
        self.told_ms = 0.0
        """Until when the process may rely on it."""
        self.lost_ms = inf
        self.is_silent = False
        """Whether it is not renewed, because its process was silent for too long."""
        self.may_be_unknown = False
        """Whether the process may not have read that it has the lock."""

    @property
    def until_ms(self) -> float:
        """The end of its lease; 0 when it is lost."""
        raise NotImplementedError

    @property
    def is_lost(self) -> bool:
        return self.lost_ms != inf

    def loss(self) -> LockLost:
        raise NotImplementedError

    def renew(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        """The waiter ends when the service has answered; ``ttl_ms`` 0: as before."""
        raise NotImplementedError

    def release(self, reply: Reply) -> None:
        raise NotImplementedError

    def abandon(self) -> None:
        """Its process has ended. What was not to be renewed is meant to run out by itself."""
        raise NotImplementedError

    def leave(self) -> None:
        """The process goes on holding it through another agent."""
        raise NotImplementedError

    def drop(self) -> bytes:
        """Stop renewing the lock without releasing it, and return its metadata."""
        raise NotImplementedError

    def hand_over(self, waiter: Waiter) -> None:
        """Leave the lock to callers that know its LockID. The waiter ends when their release would free it at once."""
        if not self.until_ms:
            self.let_go()
            waiter.set_result(None)
            return
        core, options = self.upstream.core, Options(metadata=self.drop())
        if core.group_of(self.name).level < DELEGATING:
            waiter.set_result(None)
        else:  # drop() may send a SETTLE too, which is repeated until it arrives but reports nothing.
            Call(core, _HandingOver(self, waiter), int(Kind.SETTLE), self.name, self.token, options)

    def renewal_changed(self) -> None:
        """``is_silent`` has."""

    def let_go(self) -> None:
        """It is lost, and the process does not rely on it any more."""

    @property
    def in_doubt(self) -> bool:
        """Whether the machine may have stood still since the lease was renewed."""
        return False

    @property
    def is_short(self) -> bool:
        """Whether it lasts for much less than its TTL."""
        return False

    def look(self, reply: Reply, *, renew: bool = False, ttl_ms: int = 0) -> None:
        if self.until_ms:
            self.alive_ms = self.upstream.core.clock()
            self.may_be_unknown = False
            self.heed_silence(self.alive_ms)
            if renew or ttl_ms or self.in_doubt:
                self.renew(_Renewed(self, reply), ttl_ms, reply.trace)
                return
        self.tell(reply)

    def tell(self, reply: Reply) -> None:
        """Until when the process may rely on it."""
        until_ms = self.until_ms
        if until_ms:
            self.told_ms = max(self.told_ms, reply.held(self.token, until_ms))
        else:
            reply.set_exception(self.loss())

    def heed_silence(self, now_ms: float) -> None:
        max_hold_ms = min(self.max_hold_ms, DETACHED_MS) if self.may_be_unknown else self.max_hold_ms
        silent = now_ms - self.alive_ms > max_hold_ms or now_ms >= self.process.deserted_ms
        if silent is not self.is_silent and self.until_ms:
            self.is_silent = silent
            self.renewal_changed()

    def sweep(self, now_ms: float) -> bool:
        """Whether it can be forgotten."""
        if self.until_ms:
            self.heed_silence(now_ms)
            return False
        if now_ms >= self.told_ms:
            self.let_go()
        return now_ms > self.lost_ms + ENDED_REASON_MS

    def note_loss(self) -> None:
        self.lost_ms = self.upstream.core.clock()
        loss = self.loss()
        self.upstream.events[f"losses.{loss.reason.name.lower()}"] += 1
        body = encode(Lost(self.name, self.token, int(loss.reason), loss.text))
        for outlet, number in self.process.listeners.items():
            outlet.send(AgentMsg.LOST, 0, number, body)


class _Renewed:
    """Waits for a renewal that a process asked for."""

    __slots__ = ("_is_repeated", "_lock", "_reply")

    def __init__(self, lock: HeldLock, reply: Reply) -> None:
        self._lock = lock
        self._reply = reply
        self._is_repeated = False

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        if self._lock.is_short and not self._is_repeated:
            # Others had just asked who has it, and until the service knows that it extends nothing.
            self._is_repeated = True
            self._lock.renew(self, 0)
        else:
            self._lock.tell(self._reply)

    def set_exception(self, exception: BaseException, /) -> None:
        self._reply.set_exception(exception)


class _HandingOver(Nobody):
    """Waits for the SETTLE that hands a lock over."""

    def __init__(self, lock: HeldLock, waiter: Waiter) -> None:
        self._lock = lock
        self._waiter = waiter

    def set_result(self, result: Any, /) -> None:
        lock = self._lock
        if result[0] == Status.OK:
            self._waiter.set_result(None)
        else:  # It may be being revoked, and then the next holder waits for this release.
            Call(lock.upstream.core, self._waiter, int(Kind.RELEASE), lock.name, lock.token)

    def set_exception(self, exception: BaseException, /) -> None:
        self._waiter.set_exception(exception)


class OwnLock(HeldLock):
    """One ACQUIRE and what becomes of it. The waiter of its hold, and then its listener."""

    __slots__ = ("hold", "id", "reply")

    def __init__(self, process: Holder, asked: Acquire, reply: Reply, hold: DelegatedHold) -> None:
        super().__init__(process, reply.upstream, asked.name, asked.max_hold_ms, asked.renews)
        self.id = asked.id
        self.reply = reply
        self.hold = hold

    @staticmethod
    def acquire(process: Holder, asked: Acquire, reply: Reply) -> None:
        """From the idle locks if it is there, else from the service."""
        upstream = process.upstream
        hold = upstream.idle.take(asked)
        if hold is not None:
            OwnLock(process, asked, reply, hold)._take_over(asked)
            return
        upstream.cache.give_back(asked.name)  # or the service would have to recall it first
        hold = DelegatedHold(
            upstream.core, asked.name, asked.ttl_ms, asked.wait_ms, asked.options, asked.renews,
            upstream.idle.asks(asked.name),
        )  # fmt: skip
        lock = process.asked[asked.id] = OwnLock(process, asked, reply, hold)
        hold.trace = reply.trace
        hold.acquire(lock, lock)

    def _take_over(self, asked: Acquire) -> None:
        """What no process uses."""
        hold, process = self.hold, self.process
        self.token = hold.grant_next()
        hold.listen(self)
        hold.options, hold.metadata = asked.options, asked.options.metadata if asked.options is not None else b""
        hold.keep(self.renews)
        process.held[self.name, self.token] = self
        self.upstream.granted += 1
        self.upstream.granted_here += 1
        self.alive_ms = self.reply.arrived_ms
        if self.reply.span is not None:
            self.reply.span.end(token=self.token, local=True)
        self.told_ms = self.reply.held(self.token, hold.until_ms)

    # The hold's waiter.

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        process, self.token = self.process, self.hold.token
        self._is_answered()
        self.upstream.granted += 1
        process.held[self.name, self.token] = self
        self.upstream.count()
        if self.hold.in_doubt:
            self.look(self.reply)
        else:
            self.alive_ms = self.upstream.core.now_ms
            self.told_ms = self.reply.held(self.token, self.hold.until_ms)

    def set_exception(self, exception: BaseException, /) -> None:
        self._is_answered()
        self.upstream.count()
        self.reply.set_exception(exception)

    def _is_answered(self) -> None:
        self.hold.trace = None
        del self.process.asked[self.id]
        self.upstream.idle.answered(self.name)

    def hold_lost(self, reason: Reason, text: str) -> None:
        self.note_loss()

    def hold_recalled(self) -> None:
        self.upstream.idle.note_recall(self.name)
        self.hold.settle()

    # What it is.

    @property
    def until_ms(self) -> float:
        self.hold.check_clock()
        return self.hold.until_ms

    @property
    def in_doubt(self) -> bool:
        return self.hold.in_doubt

    @property
    def is_short(self) -> bool:
        return 0 < self.until_ms < self.upstream.core.clock() + self.hold.ttl_ms * UNRENEWED_SHARE

    def loss(self) -> LockLost:
        text = self.hold.text
        if self.is_silent and self.hold.reason == Reason.EXPIRED:
            text = "its process was silent for too long"
        return LockLost(self.name, self.token, self.hold.reason, text)

    def renew(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        lease = self.hold.lease
        assert lease is not None, "only what is held is renewed"
        if ttl_ms:
            self.hold.ttl_ms = lease.ttl_ms = ttl_ms
            if ttl_ms > DELEGATED_TTL_MS_MAX:
                self.hold.settle()  # if this agent died after the release, the name would be closed for so long
        lease.renew(waiter, trace)

    def renewal_changed(self) -> None:
        self.hold.renews = self.renews and not self.is_silent
        if self.hold.lease is not None:
            self.hold.lease.schedule()

    def release(self, reply: Reply) -> None:
        if not self.until_ms:
            self.let_go()
            reply.set_exception(self.loss())
        elif not self._let_go_here(reply):
            self.hold.trace = reply.trace
            self.hold.release(reply)

    def _let_go_here(self, reply: Reply | None = None) -> bool:
        """Whether the service need not know of it: others who want the lock ask it to recall what it delegated."""
        hold = self.hold
        if hold.state is not HELD or not hold.is_delegated or hold.is_recalled:
            return False
        if reply is not None:
            # First: what goes back then leaves with what the process asks for next.
            reply.done_here()
        self.upstream.idle.add(hold)
        return True

    def let_go(self) -> None:
        if self.hold.state is LOST:
            self.hold.release(None)

    def cancel(self) -> None:
        """Whatever has become of it comes to nothing."""
        if self.reply.span is not None:
            self.reply.span.abandon("cancelled")
        if not self.token:
            self.upstream.idle.answered(self.name)
        if not self._let_go_here():
            self.hold.give_up()

    def abandon(self) -> None:
        options = self.hold.options
        if not self.renews and self.hold.state is HELD:
            if self.process.hands_over:
                self.hold.leave_to_its_user()
            else:
                self.hand_over(Nobody())
        elif options is not None and options.lock_delay_ms and self.hold.state is HELD:
            self.upstream.idle.release_later(self.hold, options.lock_delay_ms)
        elif not self._let_go_here():
            self.hold.give_up()

    def drop(self) -> bytes:
        self.hold.leave_to_its_caller()
        return self.hold.metadata

    def leave(self) -> None:
        if self.hold.state is HELD:
            self.hold.leave_to_its_user()

    @property
    def is_settled(self) -> bool:
        """Whether it can be saved."""
        return self.hold.lease is not None

    def save(self, outlets: list[Outlet], key: int | None) -> SavedOwnLock:
        reply = None
        if not self.token:
            reply = SavedReply(outlets.index(self.reply.outlet), self.reply.number, self.reply.arrived_ms)
        return SavedOwnLock(
            self.id, self.max_hold_ms, self.renews, self.alive_ms, self.told_ms, self.hold.save(), reply, key
        )

    @staticmethod
    def resume(process: Holder, upstream: Upstream, saved: SavedOwnLock, outlets: list[Outlet]) -> OwnLock:
        hold, waiting = saved.hold, saved.reply
        asked = Acquire(saved.id, hold.name, hold.ttl_ms, hold.wait_ms, saved.max_hold_ms, hold.options, saved.renews)
        reply = Reply(_NOWHERE, 0, upstream)
        if waiting is not None:
            reply.outlet, reply.number, reply.arrived_ms = outlets[waiting.outlet], waiting.number, waiting.arrived_ms
        core = upstream.core
        lock = OwnLock(
            process, asked, reply,
            DelegatedHold(core, hold.name, hold.ttl_ms, hold.wait_ms, hold.options, hold.renews, tokens=0),
        )  # fmt: skip
        if waiting is not None:
            upstream.idle.asks(hold.name)
        lock.token, lock.alive_ms, lock.told_ms = hold.token, saved.alive_ms, saved.told_ms
        lock.is_silent = saved.renews and not hold.renews
        lock.hold.resume(hold, lock, lock)
        if hold.reason:
            lock.lost_ms = upstream.core.clock()
        return lock


class AdoptedLock(HeldLock):
    """A lock that a process held through an agent that is gone. It is named by its token: to the service it is still
    that agent's."""

    def __init__(self, process: Holder, upstream: Upstream, claimed: ClaimedHold) -> None:
        super().__init__(
            process, upstream, claimed.name, claimed.max_hold_ms, claimed.renews and not claimed.is_released
        )
        self.token = claimed.token
        self._ttl_ms = claimed.ttl_ms
        self._lock_delay_ms = claimed.lock_delay_ms
        self._metadata = claimed.metadata
        self.is_released = claimed.is_released
        self._until_ms = inf
        """Infinite until the service has confirmed it."""
        self._asked_ms = 0.0
        """When the renewal was sent that was answered last."""
        self._is_timed = False
        """Whether the next renewal has its time."""
        self._waiters: list[Waiter] = []
        self._reason, self._text = Reason.NONE, ""
        self._is_over = False
        """Whether it is let go of, or lost."""

    @property
    def is_confirmed(self) -> bool:
        return self._until_ms != inf

    @property
    def until_ms(self) -> float:
        if not self._is_over and self._until_ms <= self.upstream.core.clock():
            self._lose(Reason.EXPIRED, "it could not be renewed in time")
        return 0.0 if self._is_over else self._until_ms

    @property
    def in_doubt(self) -> bool:
        core = self.upstream.core
        return not self.is_confirmed or core.has_jumped or self._asked_ms < core.jumped_ms

    def loss(self) -> LockLost:
        return LockLost(self.name, self.token, self._reason, self._text)

    def _lose(self, reason: Reason, text: str) -> None:
        self._end()
        self._reason, self._text = reason, text
        self.note_loss()

    def _end(self) -> None:
        self._is_over = True
        self.upstream.adopted.pop((self.name, self.token), None)

    # Renewing.

    def renew(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        self._ttl_ms = ttl_ms or self._ttl_ms
        self._waiters.append(waiter)
        self._ask(trace)

    def _ask(self, trace: TraceContext | None = None) -> None:
        core = self.upstream.core
        if not self.is_confirmed and core.group_of(self.name).level >= DELEGATING:
            # It may have been delegated: then the service does not know yet which of its tokens is in use. Or the agent
            # that is gone has left it to its process: then nobody else relies on it, and a release frees it at once.
            options = Options(metadata=self._metadata)
            Call(core, Nobody(), int(Kind.SETTLE), self.name, self.token, options, lease=SDK_HELD)
        extending = _Extending(self, core.clock())
        LeaseCall(core, extending, int(Kind.RENEW), self.name, self.token, ttl_ms=self._ttl_ms, trace=trace)

    def _ask_after(self, delay_ms: float) -> None:
        if not self._is_timed:
            self._is_timed = True
            self.upstream.core.after(delay_ms, self._due)

    def _due(self) -> None:
        self._is_timed = False
        if self.renews and not self.is_silent and not self._is_over:
            self._ask()

    def renewal_changed(self) -> None:
        self._ask_after(0.0)

    def extended(self, answer: LeaseAnswer, asked_ms: float) -> None:
        if not self._is_over:
            if answer.status == Status.OK:
                self._until_ms = max(self._until_ms if self.is_confirmed else 0.0, answer.until_ms)
                self._asked_ms = asked_ms
                self._ask_after(self._ttl_ms / RENEWALS_PER_TTL)
            elif answer.status == Status.CHANGED:
                reason, text = answer.detail
                self._lose(Reason(reason), text)
            else:
                self._lose(Reason.EXPIRED, "the service does not know it any more")
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.set_result(None)

    def not_extended(self, error: BaseException) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.set_exception(error)
        self._ask_after(RETRY_MS_MAX)

    # Going on in another run.

    def save(self, key: int | None) -> SavedAdoptedLock:
        claimed = ClaimedHold(
            self.name, self.token, self._ttl_ms, self.max_hold_ms, self._lock_delay_ms, self.renews, self._metadata,
            self.is_released,
        )  # fmt: skip
        return SavedAdoptedLock(claimed, self.alive_ms, self.told_ms, self._until_ms, self._asked_ms, key)

    @staticmethod
    def resume(process: Holder, upstream: Upstream, saved: SavedAdoptedLock) -> AdoptedLock:
        lock = AdoptedLock(process, upstream, saved.claimed)
        lock.alive_ms, lock.told_ms = saved.alive_ms, saved.told_ms
        lock._until_ms, lock._asked_ms = saved.until_ms, saved.asked_ms
        return lock

    # Letting go.

    def leave(self) -> None:
        core = self.upstream.core
        if self.is_confirmed and not self._is_over and core.group_of(self.name).level >= DELEGATING:
            Call(core, Nobody(), int(Kind.SETTLE), self.name, self.token, lease=LEFT)

    def drop(self) -> bytes:
        self._end()
        return self._metadata

    def release(self, reply: Reply) -> None:
        if self.until_ms:
            self._end()
            core = self.upstream.core
            Call(core, _Returning(self, reply), int(Kind.RELEASE), self.name, self.token, trace=reply.trace)
        else:
            reply.set_exception(self.loss())

    def abandon(self) -> None:
        if self._is_over:
            return
        self._end()
        if self.renews:
            upstream = self.upstream
            upstream.release_when_due(SavedRelease(self.name, self.token, upstream.core.clock() + self._lock_delay_ms))


class _Extending(Nobody):
    """Waits for a renewal of what was adopted. An answer that comes after it was given up counts all the same."""

    def __init__(self, lock: AdoptedLock, asked_ms: float) -> None:
        self._lock = lock
        self._asked_ms = asked_ms

    def set_result(self, result: Any, /) -> None:
        self._lock.extended(result, self._asked_ms)

    def set_exception(self, exception: BaseException, /) -> None:
        self._lock.not_extended(exception)


class _Returning(Nobody):
    """Waits for the release of what was adopted."""

    def __init__(self, lock: AdoptedLock, reply: Reply) -> None:
        self._lock = lock
        self._reply = reply
        self._is_done = False

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: Any, /) -> None:
        self._is_done = True
        status, _, detail = result
        if status == Status.OK or self._lock.is_released:
            self._reply.set_result(None)
        elif status == Status.NOT_HELD:
            self._reply.set_exception(LockLost(self._lock.name, self._lock.token, Reason.EXPIRED))
        else:
            self._reply.set_exception(refusal(status, detail, self._lock.name, None))

    def set_exception(self, exception: BaseException, /) -> None:
        self._is_done = True
        self._reply.set_exception(exception)
