"""HTTP, gRPC and Redis holders that renew exactly as guarantee 8 requires, and no more eagerly."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import itertools
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from holdfast.v1 import sessions_pb2 as pb
from tests.simulation.callers import Clocks, Grant, Lease, clocks
from tests.simulation.holds import HoldCaller, _Hold
from tests.simulation.key_callers import SET_TTL, Key, KeyCaller
from tests.simulation.lines import Fields, Grpc, NoAnswer, Refused, Stream, take_response
from tests.simulation.redis_line import RedisLine
from tests.simulation.sessions import SessionCaller, _Session
from tests.simulation.tenures import TTL_S_MIN, must_keep

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.plan import Step
    from tests.simulation.processes import RouterMachine
    from tests.simulation.workload import Applier, Worker

RESPONSE_S = 2.0
"""The time without a response after which a holder tries its next router."""
RETRY_S = 0.1
IMPATIENT_SYNC_S_MAX = 0.5
"""The longest sync with which a holder may abandon a request when it tries its next router, if all are nearby."""
NEARBY_S = 0.01

Use = Callable[["RouterMachine"], Awaitable[None]]


class _Renewer:
    """Stays with one router until it fails, and then tries the next one, for as long as the lease lasts."""

    def __init__(self, application: Applier, lease: Lease, step: Step, grants: Collection[Grant] = ()) -> None:
        """``grants`` is a live view of a session's locks, if ``lease`` belongs to a session."""
        self._world = application.watch.world
        self._watch = application.watch
        self._machine = application.machine
        self._lease = lease
        self._grants = grants
        self._step = step
        self._timeout: asyncio.Timeout
        self._failure: asyncio.Future[Exception]
        self._attempts: dict[RouterMachine, asyncio.Task[None]] = {}
        self._current: asyncio.Task[None] | None = None
        """The attempt that began or received a response last."""

    def _remaining(self) -> float:
        """Return the time left to renew. A session that seemed to have expired is alive if it is granted a lock."""
        return self._lease.remaining() or max((grant.remaining() for grant in self._grants), default=0.0)

    def _allow(self, seconds: float) -> None:
        if not self._timeout.expired() and not self._failure.done():
            self._timeout.reschedule(asyncio.get_running_loop().time() + min(seconds, self._remaining()))

    def _on_renewed(self, next_within_s: float) -> None:
        """Stay with the attempt that has just received a response, and abandon all others."""
        self._current = asyncio.current_task()
        self._abandon(keep=self._current)
        self._allow(next_within_s)

    def expect_event(self) -> None:
        """Give a stream half of the remaining lease for its next event, as ``docs/reference/http.md`` advises."""
        self._on_renewed(self._lease.remaining() / 2)

    async def follow(self, use: Use) -> None:
        """Call ``use`` with each router in turn."""
        routers = itertools.cycle(self._machine.routers)
        router = next(routers)
        try:
            while self._remaining():
                try:
                    await self._try(use, router)
                except (TimeoutError, NoAnswer, Refused) as error:
                    self._world.note(f"{self._machine.host} cannot renew {self._step.name} at {router.host}: {error!r}")
                    await asyncio.sleep(0 if isinstance(error, TimeoutError) else RETRY_S)
                if not self._must_keep_waiting():
                    self._abandon()
                router = self._next_router(routers)
        finally:
            self._abandon()

    async def _try(self, use: Use, router: RouterMachine) -> None:
        """Begin an attempt, unless one is open there. Raise an error when the current attempt fails or is overdue."""
        self._failure = asyncio.get_running_loop().create_future()
        async with asyncio.timeout(None) as self._timeout:
            self._allow(RESPONSE_S)
            if router not in self._attempts or self._attempts[router].done():
                self._attempts[router] = asyncio.ensure_future(self._attempt(use, router))
            self._current = self._attempts[router]
            raise await self._failure

    async def _attempt(self, use: Use, router: RouterMachine) -> None:
        try:
            await use(router)
        except (NoAnswer, Refused) as error:
            if asyncio.current_task() is self._current and not self._failure.done():
                self._failure.set_result(error)

    def _abandon(self, keep: asyncio.Task[None] | None = None) -> None:
        for attempt in self._attempts.values():
            if attempt is not keep:
                attempt.cancel()
        self._attempts = {router: attempt for router, attempt in self._attempts.items() if attempt is keep}

    def _must_keep_waiting(self) -> bool:
        """Return whether the guarantee requires waiting for the earlier attempts while the next one runs."""
        limit_s = 0.0 if self._world.network.is_worse_than(NEARBY_S) else IMPATIENT_SYNC_S_MAX
        return self._watch.conditions.slowest_sync_s(self._world.now - self._step.ttl, self._world.now) > limit_s

    def _next_router(self, routers: Iterator[RouterMachine]) -> RouterMachine:
        """Return the router for a retry.

        If several routers have failed, the guarantee requires retrying at all of them at once. Only a request that has
        a path to the group is simulated then.
        """
        state = next(self._watch.conditions.states(self._world.now, self._world.now))
        useful = state.useful_routers(self._machine, self._watch.group_of(self._step.name))
        is_parallel = 0 < len(useful) < len(self._machine.routers) - 1
        return next(router for router in routers if router in useful or not is_parallel)

    async def repeat(self, renew: Use) -> None:
        await self.follow(lambda router: self.repeat_at(router, renew))

    async def repeat_at(self, router: RouterMachine, renew: Use) -> None:
        """Call ``renew`` whenever a third of the TTL has passed."""
        self._allow(self._pause_s() + RESPONSE_S)
        while True:
            await asyncio.sleep(self._pause_s())
            await renew(router)
            self._on_renewed(self._pause_s() + RESPONSE_S)

    def _pause_s(self) -> float:
        return max(self._lease.remaining() - self._step.ttl * 2 / 3, 0.0)


async def _hold_while(application: Applier, who: str, step: Step, renewing: Awaitable[None]) -> None:
    with must_keep(application, application.watch.asks_in(step, who), step), contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0 if application.hurry else step.hold):
            await renewing


class _PunctualCaller(SessionCaller, HoldCaller):
    async def _ask(self, what: str, fields: Fields, **options: Any) -> tuple[Fields, Clocks]:
        """Leave it to the renewer to give up on a renewal, which is the only request that names its router."""
        if options.get("through"):
            options["wait_s"] = TTL_S_MIN
        return await super()._ask(what, fields, **options)

    async def prolong(self, step: Step) -> None:
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=True)
        fields = {"name": grant.name, "token": grant.token, "ttl_ms": int(step.ttl * 1000)}

        async def renew(router: RouterMachine) -> None:
            response, sent = await self._ask("renew", fields, again=False, through=router)
            grant.lease.extend(sent, response)

        renewer = _Renewer(self._application, grant.lease, step)
        await _hold_while(self._application, self._what, step, renewer.repeat(renew))
        await self._release(grant)

    async def session(self, step: Step) -> None:
        async def keep(session: _Session) -> None:
            renewer = _Renewer(self._application, session.lease, step, session.grants.values())
            await renewer.repeat(lambda router: self._keep_alive(session, router))

        await self._hold_in_session(step, keep, is_punctual=True)

    async def attach(self, step: Step) -> None:
        async def keep(session: _Session) -> None:
            renewer = _Renewer(self._application, session.lease, step, session.grants.values())
            await renewer.follow(lambda router: self._stay_attached(session, router, renewer))

        await self._hold_in_session(step, keep, is_punctual=True)

    async def _stay_attached(self, session: _Session, router: RouterMachine, renewer: _Renewer) -> None:
        front, stream, sent = Grpc(self._application.machine.key), Stream(), {}

        def message() -> bytes:
            sent[len(sent) + 1] = clocks(self._process), set(session.grants)
            return front.frame("Attach", pb.AttachRequest(session=session.text, number=len(sent)))

        try:
            await stream.open(router.host, front.port, message())
            for count in itertools.count(1):
                while (response := take_response(stream.came)) is None:
                    await stream.read()
                self._heed(session, pb.AttachResponse.FromString(response), sent)
                renewer.expect_event()
                if count % 6 == 0:  # The margin for drift grows with the age of the last message.
                    stream.write(message())
        finally:
            stream.hang_up()

    async def _follow_and_resume(self, hold: _Hold, step: Step) -> None:
        renewer = _Renewer(self._application, hold.lease, step)

        async def resume(router: RouterMachine) -> None:
            hold.stream.hang_up()
            own = copy.copy(hold)  # It shares the lease, but gets a stream of its own.
            try:
                event = await self._resume(own, step, router)
                while event.name == "kept":
                    own.extend(event.fields)
                    renewer.expect_event()
                    event = await own.stream.next()
            finally:
                own.stream.hang_up()
            raise Refused(event.fields["reason"], definite=False)

        await _hold_while(self._application, self._what, step, renewer.follow(resume))


class _PunctualKeyCaller(KeyCaller):
    async def prolong(self, step: Step) -> None:
        if (key := await self._set(step, step.ttl)) is None:
            return

        renewer = _Renewer(self._application, key.lease, step)

        async def use(router: RouterMachine) -> None:
            caller = copy.copy(self)
            caller._line = RedisLine(self._application.machine, self._application.machine.chance)
            try:
                await renewer.repeat_at(router, partial(caller._extend, key, step.ttl))
            finally:
                caller._line.hang_up()

        self._line.hang_up()
        await _hold_while(self._application, key.value, step, renewer.follow(use))
        await self._release(key)

    async def _extend(self, key: Key, ttl_s: float, router: RouterMachine) -> None:
        await self._line.connect(router)
        sent = clocks(self._process)
        if await self._change(key, SET_TTL, int(ttl_s * 1000)):
            key.rely(sent, ttl_s)
        else:
            key.lease.end()
            raise Refused("lost", definite=True)


async def punctual_without_sdk(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _PunctualCaller(application, process, who)


async def punctual_with_redis(application: Applier, process: Process) -> Callable[[str], Worker]:
    return lambda who: _PunctualKeyCaller(application, process, who)
