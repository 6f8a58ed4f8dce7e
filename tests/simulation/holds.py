"""Clients of ``POST /v1/hold``, in both modes.

They rely on the lock for as long as ``docs/reference/http.md`` allows, even after ``lost`` or the end of the stream:
until they release it or reach the last deadline that they received.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from holdfast_router.http.event_stream import GRANT_MEDIA_TYPE, MEDIA_TYPE
from tests.simulation.callers import ANSWER_S, COPIES_MAX, Caller, Clocks, Grant, clocks
from tests.simulation.lines import Fields, Http, NoAnswer, Refused, Stream
from tests.simulation.processes import DRIFT
from tests.simulation.watch import Terms

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.plan import Plan, Step
    from tests.simulation.processes import RouterMachine

RENEWED_S = 0.5
"""The extra time for which some holders keep the lock, so that short leases are renewed."""
STOPPING_S = (0.0, 0.02, 0.2)
"""How long a holder needs to stop its work after ``lost``."""
STREAMS_S = (0.01, 0.1, 1.0)
"""The times after which a proxy closes the stream of a resumable hold."""
AGAIN_S = 0.02
BETWEEN_ROUNDS_S = (0.0, 0.0, 0.05, 0.5)
HEARTBEATS = f"{MEDIA_TYPE}; heartbeat=1"
LIMITED = f"{HEARTBEATS}; max-step=0"
ACCEPTED = ("", HEARTBEATS, GRANT_MEDIA_TYPE, f"{GRANT_MEDIA_TYPE}, {HEARTBEATS}")
"""The values of the ``Accept`` header with which holds are requested, by the number of the step."""
_EVENT = re.compile(rb"event: (\w+)\ndata: (.*)\n\n")


def with_limited_renewals(plan: Plan) -> Plan:
    """Make half of the resumable holds limit their renewals, as the single-file clients do."""
    chance = random.Random(f"{plan.seed}/limited renewals")

    def redraw(step: Step) -> Step:
        return replace(step, limits_renewals=chance.random() < 0.5) if step.what == "keep_resumable" else step

    clients = (
        replace(each, workers=tuple(tuple(map(redraw, steps)) for steps in each.workers)) for each in plan.clients
    )
    return replace(plan, clients=tuple(clients))


class _Event(NamedTuple):
    name: str
    fields: Fields


class _Events(Stream):
    def __init__(self, process: Process, front: Http) -> None:
        super().__init__()
        self._front = front
        self.sent = clocks(process)
        self.written_at = 0.0
        """When the router wrote the latest event."""
        self._parsed = 0

    @property
    def is_grant_only(self) -> bool:
        return GRANT_MEDIA_TYPE.encode() in self.came

    async def next(self) -> _Event:
        """Return the next event. Raises :class:`Refused` for an error response, and :class:`NoAnswer` at the end."""
        while (found := _EVENT.search(self.came, self._parsed)) is None:
            try:
                self.written_at = await self.read()
            except NoAnswer:
                if self.is_grant_only and not self._parsed:
                    self._parsed = len(self.came)
                    return _Event("granted", self._front.answer("hold", bytes(self.came)))
                if not self.came.startswith(b"HTTP/1.1 200"):
                    self._front.answer("hold", bytes(self.came))
                raise
        self._parsed = found.end()
        return _Event(found[1].decode(), msgspec.json.decode(found[2]))


class _Hold(Grant):
    def __init__(self, name: str, process: Process) -> None:
        super().__init__(name, process)
        self._process = process
        self.stream: _Events
        self.secret = ""
        """The holder's secret, which is empty unless the hold is resumable."""

    def remaining(self) -> float:
        """Return the remaining validity. A non-resumable hold assumes that only the holder closes the connection."""
        if self.token and not self.secret and self.stream.half is not None and self.stream.half.peer.seems_hung_up:
            return 0.0
        return super().remaining()

    def extend(self, told: Fields) -> None:
        self.lease.extend(self.stream.sent if self.secret else self._written(), told)

    def _written(self) -> Clocks:
        """Return the clocks at the time when the router wrote the event, since a non-resumable hold assumes no
        delay."""
        delay_ms = (self._process.world.now - self.stream.written_at) * 1000 * (1 + DRIFT)
        boottime_ms, wall_ms = clocks(self._process)
        return boottime_ms - delay_ms, wall_ms - delay_ms


class HoldCaller(Caller):
    async def keep(self, step: Step) -> None:
        """Hold a lock through a connection, and close the connection to release it."""
        await self._hold(step, {})

    async def keep_resumable(self, step: Step) -> None:
        """Hold a lock across a series of connections."""
        await self._hold(step, {"resumable": True})

    async def dismiss(self, step: Step) -> None:
        """Release another client's lock. One that a stream holds goes first, because those are rare."""
        streamed = [lock.name for lock in self._watch.held_locks() if isinstance(lock, _Hold)]
        if streamed:
            step = replace(step, name=self._chance.choice(streamed))
        await super().dismiss(step)

    async def _hold(self, step: Step, mode: Fields) -> None:
        self._front = self._http
        hold = _Hold(step.name, self._process)
        await self._get(hold, step, mode)
        stay_s = 0.0 if self._application.hurry else step.hold + (RENEWED_S if step.number == 3 else 0.0)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(stay_s):
                    await (self._follow_and_resume(hold, step) if hold.secret else self._follow_to_the_end(hold))
                    await asyncio.sleep(self._chance.choice(STOPPING_S))
            if hold.secret:
                released = self._watch.releases(hold.name, hold.token)
                hold.lost = True
                await self._ask("release", {"lock_id": hold.id, "secret": hold.secret}, again=True)
                released()
        finally:
            hold.lost = True
            hold.stream.hang_up()

    async def _open(
        self,
        hold: _Hold,
        path: str,
        fields: Fields,
        once: str = "",
        through: RouterMachine | None = None,
        accept: str = "",
    ) -> _Event:
        self._watch.call()
        stream = hold.stream = _Events(self._process, self._http)
        try:
            router = through or self._chance.choice(self._routers)
            await stream.open(router.host, self._http.port, self._http.request(path, fields, once, accept=accept))
            return await stream.next()
        except BaseException:
            stream.hang_up()
            raise

    async def _get(self, hold: _Hold, step: Step, mode: Fields) -> None:
        wait_s = min(step.wait if step.wait is not None else 5.0, 5.0)
        fields = {"name": hold.name, "ttl_ms": int(step.ttl * 1000), "wait_ms": int(wait_s * 1000), **mode}
        terms = Terms(wait_ms=COPIES_MAX * (wait_s + ANSWER_S) * 1000)
        asked = self._watch.asks(self._process, hold, terms, self._what)
        asked.runs_out = True  # A router that dies, or a release that gets no response, leaves the lock to expire.
        once = self._request_id("hold") if mode and step.flag else ""
        accept = ACCEPTED[step.number % len(ACCEPTED)]
        if step.limits_renewals:
            accept = accept.replace(HEARTBEATS, LIMITED) or LIMITED
        copies: list[_Events] = []
        event = None
        try:
            for _ in range(COPIES_MAX if once else 1):
                try:
                    async with asyncio.timeout(wait_s + ANSWER_S):
                        request = {**fields, "metadata": self._what}
                        event = await self._wait(hold, request, once, accept, copies, has_rounds=step.limits_renewals)
                    break
                except (TimeoutError, NoAnswer):
                    pass
                finally:
                    copies.append(hold.stream)
            if event is None or event.name != "granted":
                hold.stream.hang_up()
                raise NoAnswer
        except (Refused, NoAnswer):
            asked.taken_back(copies)
            raise
        hold.token, hold.id, hold.secret = (
            event.fields["token"],
            event.fields["lock_id"],
            event.fields.get("secret", ""),
        )
        hold.extend(event.fields)
        asked.granted()
        if hold.stream.is_grant_only:
            self._count("hold granted without a stream")
        if mode and not hold.secret:
            self._watch.violate("a resumable hold can be resumed", f"{self._what} got no secret")
        self._count("resumable hold" if mode else "hold by a connection")

    async def _wait(
        self, hold: _Hold, fields: Fields, once: str, accept: str, copies: list[_Events], *, has_rounds: bool
    ) -> _Event:
        """Request the lock, and repeat the request through any router after each round. Add these to ``copies``."""
        has_rounds = has_rounds and LIMITED in accept
        event = await self._open(hold, "hold", fields, once, accept=accept + ("; waited=0" if has_rounds else ""))
        sent = hold.stream.sent
        while event.name == "repeat":
            copies.append(hold.stream)
            self._count("wait repeated after its round")
            await asyncio.sleep(self._chance.choice(BETWEEN_ROUNDS_S))
            waited_ms = int(min(now - then for now, then in zip(clocks(self._process), sent, strict=True)))
            repeat = f"{accept}; waited={max(waited_ms, 0)}; pass={event.fields['pass']}"
            event = await self._open(hold, "hold", fields, once, accept=repeat)
            hold.stream.sent = sent
        return event

    async def _resume(self, hold: _Hold, step: Step, through: RouterMachine | None = None) -> _Event:
        fields = {"lock_id": hold.id, "secret": hold.secret, "ttl_ms": int(step.ttl * 1000)}
        accept = LIMITED if step.limits_renewals else ""
        return await self._open(hold, "hold/resume", fields, through=through, accept=accept)

    async def _follow(self, hold: _Hold, event: _Event | None = None) -> bool:
        """Read the stream to its end. Return whether the lock was lost."""
        with contextlib.suppress(NoAnswer):
            event = event or await hold.stream.next()
            while event.name == "kept":
                hold.extend(event.fields)
                self._count("hold renewed by its router")
                event = await hold.stream.next()
            if event.name == "lost":
                has_left = event.fields["reason"] == "left"
                self._count("hold left by its router" if has_left else "hold told of its loss")
                return not has_left
        return False

    async def _follow_to_the_end(self, hold: _Hold) -> None:
        if not await self._follow(hold):
            await asyncio.sleep(hold.remaining())

    async def _follow_and_resume(self, hold: _Hold, step: Step) -> None:
        is_open = True
        while hold.held:
            try:
                async with asyncio.timeout(self._chance.choice(STREAMS_S)):
                    event = None if is_open else await self._resume(hold, step)
                    if event is not None and event.name == "kept":
                        self._count("hold resumed")
                    if await self._follow(hold, event):
                        return
            except (TimeoutError, NoAnswer):
                pass
            except Refused as refused:
                self._check_deserved(refused)
            hold.stream.hang_up()
            is_open = False
            await asyncio.sleep(AGAIN_S)

    def _count(self, state: str) -> None:
        self._watch.world.count(f"state: {state}")
