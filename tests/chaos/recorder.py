"""Wraps the SDK's calls to record an event before each call starts and after it returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Any, TypeVar, cast

import holdfast
from holdfast.errors import LockLost, LockTimeout, Rejected, Unavailable

from .events import Believed, Called, Event, Mode, Op, Outcome, Returned, Shown, Silent, now

if TYPE_CHECKING:
    from .fronts import FrontLock

T = TypeVar("T")

LOCAL_TIMEOUT_S = 0.45
"""The extra time after which the SDK ends a wait itself if the service has not reported a timeout."""
LEASE_SHARE = 0.98
"""The part of its TTL before which a lease cannot expire in the client."""


@dataclass(slots=True, eq=False)
class Grant:
    """A lock that this process holds, or held."""

    call: str
    lock: holdfast.Lock
    token: int
    lock_id: str
    mode: Mode = Mode.EXCLUSIVE
    permits: int = 1
    capacity: int = 0

    @property
    def name(self) -> str:
        return self.lock.name


@dataclass(frozen=True, slots=True)
class Wish:
    """The parameters of an acquire. Times are in seconds, and a ``wait`` of None waits indefinitely."""

    name: str
    mode: Mode = Mode.EXCLUSIVE
    permits: int = 1
    capacity: int = 0
    ttl: float = 10.0
    wait: float | None = 30.0
    renew: bool = True
    way: str = ""


@dataclass(slots=True)
class Recorder:
    """Records calls. ``prefix`` makes their ids unique within a run, and ``agent`` is the process's agent number, or
    0."""

    prefix: str
    write: Callable[[Event], None]
    agent: int = 0
    _numbers: count[int] = field(default_factory=lambda: count(1))

    async def acquire(self, client: holdfast.Client, wish: Wish, session: holdfast.Session | None = None) -> Grant:
        """Acquire a lock and record the call. Errors from the SDK are re-raised."""
        call = self._new()
        self.write(Called(
            call, Op.ACQUIRE, wish.name, now(), wish.mode, wish.permits, wish.capacity, tries=wish.wait == 0,
            agent=self.agent if session is None else 0, renews=wish.renew, way=wish.way,
        ))  # fmt: skip
        if wish.mode == Mode.PERMITS:
            lock: holdfast.Lock = client.semaphore(
                wish.name, wish.capacity, wish.permits, ttl=wish.ttl, wait=wish.wait, metadata=call, session=session,
                renew=wish.renew,
            )  # fmt: skip
        else:
            lock = client.lock(
                wish.name, ttl=wish.ttl, wait=wish.wait, shared=wish.mode == Mode.SHARED, metadata=call,
                session=session, renew=wish.renew,
            )  # fmt: skip
        return await self._granted(call, lock.acquire(), wish)

    async def steal(self, client: holdfast.Client, wish: Wish, *, at_once: bool) -> Grant:
        call = self._new()
        self.write(
            Called(
                call, Op.ACQUIRE, wish.name, now(), wish.mode, takes=True, now=at_once, agent=self.agent, way=wish.way
            )
        )
        asked = client.steal(
            wish.name, ttl=wish.ttl, wait=wish.wait, metadata=call, reason="chaos", now=at_once, renew=wish.renew
        )
        return await self._granted(call, asked, wish)

    async def acquire_without_sdk(self, lock: FrontLock, wish: Wish) -> Grant:
        call = self._new()
        self.write(Called(call, Op.ACQUIRE, wish.name, now(), way=wish.way, ends_with_process=lock.ends_with_process))
        return await self._granted(call, cast("Awaitable[holdfast.Lock]", lock.acquire(call)), wish)

    def recipe_granted(self, lock: holdfast.Lock, began: float, recipe: str, window: float = 0.0) -> Grant:
        """Record an acquire after its grant, because a claim has no name until then. Raise if the lock is already
        lost."""
        returned, call = now(), self._new()
        grant = Grant(call, lock, lock.token, lock.id)
        way = f"{recipe} through an agent" if self.agent else recipe
        self.write(Called(call, Op.ACQUIRE, grant.name, began, way=way, window=window))
        self.write(Returned(call, returned, Outcome.OK, token=grant.token))
        self.look(grant)
        return grant

    async def offer(self, client: holdfast.Client, prefix: str) -> None:
        """Offer a name that is never offered again."""
        call = self._new()
        self.write(Called(call, Op.OFFER, prefix + call, now()))
        await self._answered(call, client.offer(prefix + call), definite=False)

    async def finish(self, grant: Grant, *, wait: bool = True) -> None:
        """Call ``done``. Without ``wait`` its outcome stays unknown."""
        self.look(grant)
        call, recipe = self._about(grant, Op.RELEASE, finishes=True), cast(Any, grant.lock)
        if wait:
            await self._answered(call, recipe.done(), definite=False)
        else:
            await recipe.done(wait=False)
            self.write(Returned(call, now(), Outcome.UNKNOWN, "not awaited"))

    def heard_nothing(self, grant: Grant, at: float) -> None:
        self.write(Silent(grant.call, at))

    async def _granted(self, call: str, asked: Awaitable[holdfast.Lock], wish: Wish) -> Grant:
        began = now()
        try:
            lock = await asked
            returned = now()  # before the token shows that it is held: this process may be stopped after that
            token, lock_id = lock.token, lock.id
        except LockTimeout as error:
            is_open = ended_by_sdk(error, wish, now() - began) or self._may_stay_queued(error)
            self._failed(call, error, Outcome.UNKNOWN if is_open else Outcome.FAILED)
            raise
        except BaseException as error:
            is_open = isinstance(error, Unavailable) or self._may_stay_queued(error)
            self._failed(call, error, Outcome.UNKNOWN if is_open else outcome_of(error))
            raise
        grant = Grant(call, lock, token, lock_id, wish.mode, wish.permits, wish.capacity)
        self.write(Returned(call, returned, Outcome.OK, token=token))
        self.look(grant)
        return grant

    def _may_stay_queued(self, error: BaseException) -> bool:
        """Return whether the SDK has reported that an agent's request for a failed acquire may still be granted."""
        return bool(self.agent) and isinstance(error, Rejected) and not error.definite

    def look(self, grant: Grant) -> bool:
        """Record and return whether the holder still relies on the lock. The event includes the current deadline."""
        at = now()
        remaining_s = grant.lock.remaining()
        self.write(Believed(grant.call, at, at + remaining_s if remaining_s else 0.0))
        return remaining_s > 0

    async def release(self, grant: Grant, client: holdfast.Client | None = None) -> None:
        """Release the lock and record the call. If ``client`` is given, release the lock by its LockID."""
        self.look(grant)
        call = self._about(grant, Op.RELEASE, by_id=client is not None)
        asked = grant.lock.release() if client is None else client.release(grant.lock_id)
        await self._answered(call, asked, definite=client is not None)

    async def end(self, session: holdfast.Session, grants: list[Grant]) -> None:
        """End a session, and record a release for each lock that it still holds."""
        calls = [self._about(grant, Op.RELEASE) for grant in grants if self.look(grant)]
        try:
            await session.end()
        except BaseException as error:
            for call in calls:
                self._failed(call, error, Outcome.UNKNOWN)
            raise
        at = now()
        for call in calls:
            self.write(Returned(call, at, Outcome.OK))

    async def renew(self, grant: Grant) -> None:
        call = self._about(grant, Op.RENEW)
        try:
            await self._answered(call, grant.lock.renew(), definite=False)
        finally:
            self.look(grant)  # A failed renewal may be how the holder learns of a loss.

    async def renew_by_id(self, client: holdfast.Client, grant: Grant, ttl: float) -> float:
        """Renew a lock by its LockID, record the call, and return the time until which ``client`` may rely on it."""
        call, began = self._about(grant, Op.RENEW), now()
        return began + await self._answered(call, client.renew(grant.lock_id, ttl), definite=False)

    def relies(self, grant: Grant, until_s: float) -> None:
        """Record that a client without the lock object still relies on the grant."""
        self.write(Believed(grant.call, now(), until_s))

    async def check(self, client: holdfast.Client, grant: Grant) -> bool:
        call = self._about(grant, Op.CHECK)
        try:
            holds = await client.check(grant.name, grant.token)
        except BaseException as error:
            self._failed(call, error, outcome_of(error))
            raise
        self.write(Returned(call, now(), Outcome.OK, token=grant.token, holds=holds))
        return holds

    async def get(self, client: holdfast.Client, name: str, *, cache: bool = False) -> bool:
        """Read a lock, record the call, and return whether the lock is held."""
        call = self._new()
        self.write(Called(call, Op.GET, name, now()))
        try:
            info = await client.get(name, cache=cache)
        except BaseException as error:
            self._failed(call, error, outcome_of(error))
            raise
        shown = tuple(_shown(holder, info.capacity) for holder in info.holders)
        self.write(Returned(call, now(), Outcome.OK, shown=shown))
        return bool(shown)

    async def force(self, client: holdfast.Client, name: str, *, at_once: bool) -> None:
        call = self._new()
        self.write(Called(call, Op.FORCE, name, now(), takes=True, now=at_once))
        await self._answered(call, client.force_release(name, reason="chaos", now=at_once), definite=True)

    async def _answered(self, call: str, asked: Awaitable[T], *, definite: bool) -> T:
        """Await a call and record its outcome. If ``definite`` is true, a rejection means that the call never takes
        effect."""
        try:
            result = await asked
        except BaseException as error:
            self._failed(call, error, outcome_of(error) if definite else Outcome.UNKNOWN)
            raise
        self.write(Returned(call, now(), Outcome.OK))
        return result

    def _about(self, grant: Grant, op: Op, *, finishes: bool = False, by_id: bool = False) -> str:
        call = self._new()
        self.write(Called(
            call, op, grant.name, now(), grant.mode, grant.permits, grant.capacity, grant.call, grant.token,
            finishes=finishes, by_id=by_id,
        ))  # fmt: skip
        return call

    def _new(self) -> str:
        return f"{self.prefix}-{next(self._numbers)}"

    def _failed(self, call: str, error: BaseException, outcome: Outcome) -> None:
        loss = int(error.reason) if isinstance(error, LockLost) else 0
        self.write(Returned(call, now(), outcome, type(error).__name__, loss=loss))


def ended_by_sdk(error: LockTimeout, wish: Wish, waited_s: float) -> bool:
    """Return whether the SDK may have ended a wait without a response, so that its cancellation is still on its way.

    It does so when the response is overdue, or when the waiter's lease expires after the wait is over. The service
    names the holder in its response, if there is one.
    """
    if not wish.wait:
        return False
    may_have_expired = not error.holder_token and waited_s >= LEASE_SHARE * wish.ttl
    return may_have_expired or waited_s >= wish.wait + LOCAL_TIMEOUT_S


def outcome_of(error: BaseException) -> Outcome:
    return Outcome.FAILED if isinstance(error, Rejected) else Outcome.UNKNOWN


def _shown(holder: holdfast.HolderInfo, capacity: int) -> Shown:
    mode = Mode.PERMITS if capacity else Mode.SHARED if holder.shared else Mode.EXCLUSIVE
    return Shown(
        holder.token, holder.metadata.decode(), mode, holder.permits, holder.delegated, bool(holder.redis_type)
    )
