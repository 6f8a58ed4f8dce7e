"""Sessions over HTTP and gRPC, kept alive with keepalives or ``Attach`` (``docs/reference/http.md`` and
``grpc.md``).

An ended session must not acquire locks or be kept alive, even if a duplicate request has opened a new session with the
same id.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.v1 import sessions_pb2 as pb
from tests.simulation.callers import ANSWER_S, Caller, Clocks, Grant, Lease, clocks
from tests.simulation.lines import Fields, Grpc, NoAnswer, Refused, Stream, take_response
from tests.simulation.tenures import must_keep

if TYPE_CHECKING:
    from tests.simulation.plan import Step
    from tests.simulation.processes import RouterMachine

KEEPALIVES_S = (0.001, 0.05, 0.3)
"""The pauses between keepalives. They are very short, so that keepalives race with other operations on the session."""
MESSAGES = (1, 3, 8)
"""How many messages a client sends on one ``Attach`` stream."""
UNREAD_SHARE = 0.5
"""The share of streams whose last responses never reach the client, although the router goes on renewing."""
SESSION_LOST = "session-lost"

Key = tuple[str, int]
"""A name and a token. The token alone is not unique across names."""


@dataclass(slots=True)
class _Session:
    text: str
    lease: Lease
    seen: str = ""
    grants: dict[Key, Grant] = field(default_factory=dict)
    lost: set[Key] = field(default_factory=set)
    """The lost locks, including grants whose responses have not arrived yet."""

    def add(self, grant: Grant) -> None:
        self.grants[grant.name, grant.token] = grant
        grant.lost = (grant.name, grant.token) in self.lost

    def drop(self, keys: Iterable[Key]) -> bool:
        """Stop relying on these locks. Return whether the caller still relied on any of them."""
        self.lost.update(keys)
        dropped = [grant for key, grant in self.grants.items() if key in self.lost and not grant.lost]
        for grant in dropped:
            grant.lost = True
        return bool(dropped)


class SessionCaller(Caller):
    async def session(self, step: Step) -> None:
        """Hold several locks under one lease, which is kept alive while more are acquired."""
        await self._hold_in_session(step, self._keep_alive)

    async def attach(self, step: Step) -> None:
        """Hold several locks in a session, alternating between ``Attach`` streams and keepalives."""

        async def keep(session: _Session) -> None:
            await self._attached(session)
            if self._chance.random() < 0.7:
                await self._keep_alive(session)

        await self._hold_in_session(step, keep)

    async def revive(self, step: Step) -> None:
        """End a session and send the request that created it again. The old session must stay ended."""
        self._front = self._http
        once, fields = self._request_id("sessions"), {"ttl_ms": int(min(step.ttl, 2.0) * 1000)}
        old = (await self._ask("sessions", fields, again=True, once=once))[0]["session"]
        await self._ask(f"sessions/{old}", {}, again=True, method="DELETE")
        new = (await self._ask("sessions", fields, again=True, once=once))[0]["session"]
        try:
            if step.flag:
                await self._acquire(Grant(step.name, self._process), step, again=False, session=old)
            else:
                await self._ask(f"sessions/{old}/keepalive", {}, again=False)
        except Refused as refused:
            if refused.code == SESSION_LOST and new != old:
                self._watch.world.count("state: ended session refused beside its successor")
            raise
        self._watch.violate("an ended session stays ended", f"{self._what} could use it")

    async def _hold_in_session(
        self, step: Step, keep: Callable[[_Session], Awaitable[None]], *, is_punctual: bool = False
    ) -> None:
        self._front = self._http
        told, sent = await self._ask("sessions", {"ttl_ms": int(step.ttl * 1000)}, again=True)
        session = _Session(told["session"], Lease(self._process), told["seen"] if step.number else "")
        session.lease.extend(sent, told)
        keeping = asyncio.ensure_future(self._keep(session, keep))
        try:
            with contextlib.ExitStack() as checks:
                for name in step.session_names:
                    grant = Grant(name, self._process, session.lease)
                    ask = await self._acquire(grant, step, again=step.flag or step.number < 2, session=session.text)
                    session.add(grant)
                    if is_punctual:
                        checks.enter_context(must_keep(self._application, [ask], step))
                await self._stay(step)
        finally:
            keeping.cancel()
            session.drop(session.grants)
            await self._ask(f"sessions/{session.text}", {}, again=True, method="DELETE")
        self._watch.world.count("state: session ended over HTTP")

    async def _keep(self, session: _Session, keep: Callable[[_Session], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(self._chance.choice(KEEPALIVES_S))
            try:
                await keep(session)
            except NoAnswer:
                pass
            except Refused as refused:
                self._check_deserved(refused)
                if refused.code == SESSION_LOST:
                    self._watch.world.count("outcome: session lost at a keepalive")
                    session.drop(session.grants)
                    return

    async def _keep_alive(self, session: _Session, through: RouterMachine | None = None) -> None:
        before = set(session.grants)
        told, sent = await self._ask(
            f"sessions/{session.text}/keepalive", {"seen": session.seen}, again=False, through=through
        )
        session.seen = told["seen"]
        gone = _keys(told["lost"])
        if told["more_lost"] and "locks" in told:
            gone |= before - _keys(told["locks"])
        if session.drop(gone):
            self._watch.world.count("state: lost from a session over HTTP")
        session.lease.extend(sent, told)

    async def _attached(self, session: _Session) -> None:
        """Keep the session alive through one stream, and hang up."""
        front, stream = Grpc(self._application.machine.key), Stream()
        sent: dict[int, tuple[Clocks, set[Key]]] = {}

        def message() -> bytes:
            self._watch.call()
            sent[len(sent) + 1] = clocks(self._process), set(session.grants)
            return front.frame("Attach", pb.AttachRequest(session=session.text, number=len(sent)))

        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ANSWER_S):
                    await stream.open(self._chance.choice(self._routers).host, front.port, message())
            if stream.half is None:
                return
            count = self._chance.choice(MESSAGES)
            read = self._chance.randrange(count) if self._chance.random() < UNREAD_SHARE else count
            for number in range(count):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._chance.choice(KEEPALIVES_S)):
                        while True:
                            await stream.read()
                            while number < read and (response := take_response(stream.came)) is not None:
                                self._heed(session, pb.AttachResponse.FromString(response), sent)
                stream.write(message())
        finally:
            stream.hang_up()

    def _heed(self, session: _Session, response: pb.AttachResponse, sent: dict[int, tuple[Clocks, set[Key]]]) -> None:
        since, before = sent[response.number]
        gone = {(lock.name, lock.token) for lock in response.lost}
        if response.more_lost and response.HasField("held"):
            gone |= before - {(lock.name, lock.token) for lock in response.held.locks}
        if session.drop(gone):
            self._watch.world.count("state: lost from an attached session")
        session.lease.extend(since, {"expires_in_ms": response.expires_in.ToMilliseconds()})
        self._watch.world.count("state: session kept by Attach")


def _keys(locks: list[Fields]) -> set[Key]:
    return {(lock["name"], lock["token"]) for lock in locks}
