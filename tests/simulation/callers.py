"""Applications that use HTTP and gRPC instead of an SDK. They retry with the same request id and rely on the
responses."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.simulation.checkpoints import HttpUser
from tests.simulation.lines import Call, Fields, Front, Grpc, Http, NoAnswer, Refused, ask
from tests.simulation.watch import Terms

if TYPE_CHECKING:
    from tests.simulation.loop import Process
    from tests.simulation.plan import Step
    from tests.simulation.processes import RouterMachine
    from tests.simulation.watch import Ask
    from tests.simulation.workload import Applier

COPIES_MAX = 4
"""The maximum number of times that a request is sent."""
ANSWER_S = 3.0
"""The time to wait for a response, in addition to the wait for the lock."""
SOON_S = (0.002, 0.03, 0.5)
"""The delays after which a request is sent again although the previous copy may still get a response."""
UNDESERVED = {
    "invalid-argument", "bad-request", "unauthenticated", "forbidden", "idempotency-key-reused", "not-found",
    "internal",
}  # fmt: skip
"""The error codes that a well-behaved caller must never receive."""
SUPERSEDED = "rejected"
"""The error code that a copy receives when a later copy has taken its place in the queue."""
WORTH_ANOTHER = {"lock-timeout", "unavailable"}
"""The error codes after which a client may retry with the same request id."""
RECENT = 4
"""The number of its most recent requests that a caller may repeat."""
NEVER = {"quota-exceeded", "already-held", "capacity-mismatch"}
"""The error codes of acquires that never entered the queue."""


Clocks = tuple[float, float]
"""A reading of CLOCK_BOOTTIME and of the wall clock, both in milliseconds."""


def clocks(process: Process) -> Clocks:
    return process.boottime_ms(), process.wall_ms()


class Lease:
    """A caller's view of its lease, which is valid only while both clocks allow it (``docs/reference/http.md``)."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._until: Clocks = (0.0, 0.0)

    def extend(self, sent: Clocks, told: Fields) -> None:
        until = (sent[0] + told["expires_in_ms"], sent[1] + told["expires_in_ms"])
        self._until = max(self._until, until)  # the later answer, by the clock that is never set

    def end(self) -> None:
        self._until = (0.0, 0.0)

    def remaining(self) -> float:
        left_ms = min(until - now for until, now in zip(self._until, clocks(self._process), strict=True))
        return max(left_ms, 0.0) / 1000


class Grant:
    """A caller's view of a lock. ``token`` is 0 until the lock is granted."""

    def __init__(self, name: str, process: Process, session: Lease | None = None) -> None:
        self.name = name
        self.token = 0
        self.id = ""
        self.lease = Lease(process)
        """The lease according to the responses for this lock."""
        self._session = session
        self.lost = False

    @property
    def held(self) -> bool:
        return self.remaining() > 0

    def remaining(self) -> float:
        if not self.token or self.lost:
            return 0.0
        return max(self.lease.remaining(), self._session.remaining() if self._session is not None else 0.0)


@dataclass(frozen=True, slots=True)
class _Granted:
    """An acquire with a request id that was granted, kept so that it can be sent again."""

    front: Front
    request: bytes
    who: str
    grant: Grant
    starts: dict[RouterMachine, int]
    """The number of times that each router had been started."""

    def precedes(self, router: RouterMachine) -> bool:
        """Return whether the router has been started again since this grant."""
        return router.starts > self.starts[router]


class Caller:
    def __init__(self, application: Applier, process: Process, who: str) -> None:
        self._application = application
        self._watch = application.watch
        self._process = process
        self._who = who
        self._what = ""
        self._chance = application.watch.world.stream(f"caller {who} {process.name}")
        machine = application.machine
        self._routers = machine.routers
        self._http = Http(machine.key)
        self._front: Front = self._http
        self._copies: list[Call] = []
        """The copies of the current step's acquire."""
        self._granted: deque[_Granted] = deque(maxlen=RECENT)

    async def do(self, step: Step, number: int) -> None:
        self._what = f"{self._who}.{number}.{self._process.name}"
        self._watch.world.note(f"{self._what} {step.what} {step.name}")
        self._front = Grpc(self._application.machine.key) if step.number % 2 else self._http
        since = self._watch.world.now
        try:
            await getattr(self, step.what)(step)
        except Refused as refused:
            if refused.code != "invalid-argument" or not self._watch.keys.excuses_refusal(step.name, since):
                self._check_deserved(refused)
            self._watch.world.count(f"outcome: {refused.code}")
        except NoAnswer:
            self._watch.world.count("outcome: no answer")

    def _check_deserved(self, refused: Refused) -> None:
        if refused.code in UNDESERVED:
            self._watch.violate("only what is wrong is refused", f"{self._what}: {refused.code}")

    # Asking.

    def _request_id(self, what: str) -> str:
        return f"{self._what}/{what}/{self._chance.getrandbits(32)}"

    async def _ask(
        self,
        what: str,
        fields: Fields,
        *,
        again: bool,
        wait_s: float = 0.0,
        method: str = "POST",
        once: str = "",
        through: RouterMachine | None = None,
    ) -> tuple[Fields, Clocks]:
        """Send a request, and return the response and the time at which the copy that received it was sent.

        With ``again``, the request is resent through any router until it gets a response, using the request id ``once``
        or a new one. Raise :class:`Refused` or :class:`NoAnswer` on failure.
        """
        self._watch.call()
        once = once or (self._request_id(what) if again else "")
        request = self._front.request(what, fields, once, method)
        copies: dict[asyncio.Future[bytes | None], Clocks] = {}
        calls = []
        try:
            for left in reversed(range(COPIES_MAX if again else 1)):
                router = through or self._chance.choice(self._routers)
                call = Call()
                calls.append(call)
                task = asyncio.ensure_future(_answer_if_any(call, router.host, self._front.port, request))
                copies[task] = clocks(self._process)
                soon = left and self._chance.random() < 0.5
                patience_s = self._chance.choice(SOON_S) if soon else wait_s + ANSWER_S
                done, _ = await asyncio.wait(copies, timeout=patience_s, return_when=asyncio.FIRST_COMPLETED)
                for copy in [copy for copy in copies if copy in done]:
                    sent = copies.pop(copy)
                    if copy.result() is None:
                        continue
                    if len(calls) > 1:
                        self._watch.world.count("state: asked again under one id")
                    try:
                        return self._front.answer(what, copy.result()), sent
                    except Refused as refused:
                        retries = left and refused.code in WORTH_ANOTHER and self._chance.random() < 0.3
                        if not retries and (refused.code != SUPERSEDED or not copies):
                            raise
            raise NoAnswer
        finally:
            if what == "acquire":
                self._copies = calls
            for copy in copies:
                copy.cancel()

    async def _acquire(self, grant: Grant, step: Step, *, again: bool, **more: Any) -> Ask:
        wait_s = min(step.wait if step.wait is not None else 5.0, 5.0)
        ttl = {} if "session" in more else {"ttl_ms": int(step.ttl * 1000)}
        fields = {"name": grant.name, "wait_ms": int(wait_s * 1000), "metadata": self._what, **ttl, **more}
        # What is sent several times may also take so long.
        terms = Terms(more.get("mode", "exclusive"), wait_ms=COPIES_MAX * (wait_s + ANSWER_S) * 1000, confirms=False)
        asked = self._watch.asks(self._process, grant, terms, self._what)
        once = self._request_id("acquire") if again else ""
        try:
            told, sent = await self._ask("acquire", fields, again=bool(once), wait_s=wait_s, once=once)
        except Refused as refused:
            if refused.definite and "steal" in more:
                self._watch.changed_nothing(self._what)
            if refused.definite and refused.code in NEVER and len(self._copies) == 1:
                asked.rejected()
            else:
                asked.taken_back(self._copies)
            raise
        except NoAnswer:
            asked.taken_back(self._copies)
            raise
        grant.token, grant.id = told["token"], told["lock_id"]
        grant.lease.extend(sent, told)
        asked.granted()
        if once:
            self._watch.granted_once[grant.name, self._what] = grant.token
            request = self._front.request("acquire", fields, once)
            starts = {router: router.starts for router in self._routers}
            self._granted.append(_Granted(self._front, request, self._what, grant, starts))
        return asked

    async def _release(self, grant: Grant) -> None:
        """Release the lock through any router, with retries over HTTP."""
        release = self._watch.releases(grant.name, grant.token)
        grant.lost = True
        named = {"lock_id": grant.id} if self._chance.random() < 0.5 else {"name": grant.name, "token": grant.token}
        await self._ask("release", named, again=self._front is self._http)
        release()

    async def _stay(self, step: Step) -> None:
        if step.checkpoints:
            asked, machine = self._watch.asked[step.name, self._what], self._application.machine
            is_exclusive = asked.terms.mode == "exclusive"
            user = HttpUser(self._watch, machine, step.name, asked.lock.token, is_exclusive=is_exclusive)
            await user.act(step.checkpoints)
        await asyncio.sleep(0 if self._application.hurry else step.hold)

    # Steps.

    async def take(self, step: Step) -> None:
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=step.flag or step.number < 2)
        await self._stay(step)
        await self._release(grant)

    async def abandon(self, step: Step) -> None:
        """Acquire a lock and never release it, so that the next waiter gets it when the lease expires."""
        await self._acquire(Grant(step.name, self._process), step, again=step.flag or step.number < 2)

    async def take_shared(self, step: Step) -> None:
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=step.flag or step.number < 2, mode="shared")
        await self._stay(step)
        await self._release(grant)

    async def prolong(self, step: Step) -> None:
        """Hold a lock beyond its first lease by renewing it."""
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=True)
        fields = {"name": grant.name, "token": grant.token, "ttl_ms": int(step.ttl * 1000)}
        try:
            for _ in range(step.number + 1):
                await asyncio.sleep(min(step.ttl * 0.5, 1.0))
                told, sent = await self._ask("renew", fields, again=False)
                grant.lease.extend(sent, told)
        finally:
            await self._release(grant)

    async def rob(self, step: Step) -> None:
        """Steal a lock. A steal that is definitely rejected must not have taken the lock from its holder."""
        grant = Grant(step.name, self._process)
        await self._acquire(grant, step, again=step.flag or step.number < 2, steal=True, reason="drill")
        await self._stay(step)
        await self._release(grant)

    async def repeat(self, step: Step) -> None:
        """Send a late copy of an acquire that was granted, as a proxy's retry would. It must not get another grant."""
        if not self._granted:
            return
        watch = self._watch
        steals = [each for each in self._granted if each.who in watch.robbers]
        pairs = [(each, router) for each in steals or self._granted for router in self._routers]
        restarted = [(each, router) for each in self._granted for router in self._routers if each.precedes(router)]
        first, router = self._chance.choice(restarted or pairs)
        name, token = first.grant.name, first.grant.token
        was_released = (name, token) in watch.released
        watch.call()
        try:
            async with asyncio.timeout(ANSWER_S):
                told = first.front.answer("acquire", await ask(Call(), router.host, first.front.port, first.request))
        except TimeoutError:
            raise NoAnswer from None
        except Refused as refused:
            if refused.definite:
                watch.changed_nothing(first.who)
            if refused.code == "not-held":
                watch.world.count("state: late copy refused")
                if first.precedes(router):
                    watch.world.count("state: late copy refused through a restarted router")
            raise
        if told["token"] != token or (was_released and told["expires_in_ms"]):
            watch.violate("a request is granted once", f"a copy of {first.who}, which had token {token}, got {told}")

    async def dismiss(self, step: Step) -> None:
        """Release a lock that another client holds."""
        dismissal = self._watch.dismisses(step.name)
        if dismissal is not None:
            lock = dismissal.lock
            named = {"name": lock.name, "token": lock.token} if dismissal.terms.is_key else {"lock_id": lock.id}
            await self._ask("release", named, again=step.flag or step.number < 2)
            dismissal.dismissed()


async def _answer_if_any(call: Call, host: str, port: int, request: bytes) -> bytes | None:
    """Return the response, or None. An exception would count as unhandled if the caller were killed before reading
    it."""
    try:
        return await ask(call, host, port, request)
    except NoAnswer:
        return None
