"""HTTP waiters that repeat their requests after each round, or stop doing so. The servers run on simulated time."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterator
from itertools import cycle

import msgspec
import pytest

from holdfast_common.protocol.levels import NEWEST, TICKET_TAKEOVERS_LEVEL
from holdfast_router.operations.rounds import Rounds
from holdfast_router.operations.signed_text import TextSigner
from tests.simulation.lines import Call, Fields, Http, NoAnswer, Stream, ask
from tests.simulation.logs import TENANT
from tests.simulation.plan import Plan
from tests.simulation.processes import ClientMachine
from tests.simulation.run import KEY, OPERATOR_KEY, Run

pytestmark = pytest.mark.guarantee

NAME = "{tag}/stock"
HOUR_MS = 3_600_000
BODIES = {
    "hold": {"name": NAME},
    "tree": {"name": NAME, "tree": True},
    "once": {"name": NAME, "every_ms": HOUR_MS, "retry": True},
    "campaign": {"name": NAME},
    "claim": {"names": [NAME]},
}
_EVENT = re.compile(rb"event: (\w+)\ndata: (.*)\n\n")


class Service:
    """A node, two routers, and a lock that a caller holds for an hour."""

    def __init__(self, run: Run) -> None:
        self.world, self.routers, self._node = run.world, run.routers, run.nodes[0]
        for server in (*run.nodes, *run.routers):
            server.start()
        self.process = ClientMachine(self.world, "client", run.routers, KEY).boot()
        self.wait(2.0)
        self.blocker = self.call("acquire", name=NAME, ttl_ms=HOUR_MS, wait_ms=5000)

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def call(self, path: str, key: str = KEY, /, **fields) -> Fields:
        front, results = Http(key), []

        async def send() -> None:
            results.append(await ask(Call(), "router1", front.port, front.request(path, fields, "")))

        self.process.spawn(send(), "call")
        assert self.world.run(self.world.now + 10, lambda: bool(results))
        return front.answer(path, results[0])

    def release(self, grant: Fields) -> None:
        self.call("release", **{field: grant[field] for field in ("lock_id", "secret") if grant.get(field)})

    def set_quotas(self, **quotas: int) -> None:
        self.call("admin", OPERATOR_KEY, type="tenant.set", tenant="default", quotas=quotas)

    @property
    def queued(self) -> int:
        """The number of the tenant's waiters, with its claims."""
        machines = self._node.node.engine.machines
        return sum(tenant.waiters for group in (1, 2) for tenant in machines[group]._lock_table.tenants.values())

    @property
    def calls(self) -> int:
        """The writes that the routers have counted for the tenant's API key."""
        tenants = (machine.router.operations._meters.tenants.get(TENANT) for machine in self.routers)
        return sum(meter.writes for tenant in tenants if tenant for meter in tenant.keys.values())

    def waiter(self, route: str = "hold", **options) -> Waiter:
        waiter = Waiter(self, route, **options)
        self.process.spawn(waiter.run(), "waiter")
        self.wait(0.2)
        return waiter


class Waiter:
    """A caller that sends each round to the other router."""

    def __init__(self, service, route, *, ttl_s=3, wait_s=3600, pause_s=0.0, accept="; max-step=0"):
        self._service, self._accept, self._pause_s = service, f"text/event-stream; heartbeat=2{accept}", pause_s
        self._path = "hold" if route == "tree" else route
        self._body = BODIES[route] | {"ttl_ms": ttl_s * 1000, "wait_ms": wait_s * 1000, "resumable": True}
        self.key, self.sent_at = f"waiter-{service.world.now}", service.world.now
        self.passes: list[str] = []
        self.is_frozen = False
        self.result: Fields | None = None

    async def run(self) -> None:
        for router in cycle(self._service.routers):
            kind, fields = await self.send(router.host)
            if kind != "repeat":
                self.result, self.result_at = fields, self._service.world.now
                return
            self.passes.append(fields["pass"])
            await asyncio.sleep(self._pause_s)
            if self.is_frozen:
                return

    async def send(self, host: str) -> tuple[str, Fields]:
        """Send the next round, and return its result. The connection stays open, as behind a proxy."""
        waited_ms = int((self._service.world.now - self.sent_at) * 1000) if self.passes else 0
        accept = f"{self._accept}; waited={waited_ms}" + (f"; pass={self.passes[-1]}" if self.passes else "")
        front, stream = Http(KEY), Stream()
        await stream.open(host, front.port, front.request(self._path, self._body, self.key, accept=accept))
        with contextlib.suppress(NoAnswer):
            while not (found := _EVENT.search(stream.came)):
                await stream.read()
            return found[1].decode(), msgspec.json.decode(found[2])
        return "json", msgspec.json.decode(stream.came.partition(b"\r\n\r\n")[2])


@pytest.fixture
def service(request: pytest.FixtureRequest) -> Iterator[Service]:
    level = getattr(request, "param", NEWEST)
    run = Run(Plan(1, groups=2, routers=2, clients=(), faults=(), nodes=1, level=level))
    with contextlib.ExitStack() as stack:
        stack.callback(run.world.dispose)
        stack.enter_context(run.simulated())
        yield Service(run)


def assert_granted_in_order(service: Service, waiters: list[Waiter]) -> None:
    grant = service.blocker
    for index, waiter in enumerate(waiters):
        service.release(grant)
        service.wait(0.3)
        assert [bool(each.result) for each in waiters] == [at <= index for at in range(len(waiters))]
        grant = waiter.result
        assert "token" in grant, grant


@pytest.mark.parametrize("route", BODIES)
def test_healthy_waiters_keep_their_order_across_routers(service, route):
    # Without their places, they would end up in the order of their last repeats.
    waiters = [service.waiter(route, ttl_s=ttl_s, pause_s=pause_s) for ttl_s, pause_s in ((1, 8), (20, 0), (3, 0))]
    service.wait(48)
    assert [len(waiter.passes) for waiter in waiters] == [2, 2, 3]
    assert_granted_in_order(service, waiters)


@pytest.mark.parametrize(("route", "ttl_s"), [*((route, 1) for route in BODIES), ("hold", 15), ("hold", 30)])
def test_frozen_waiters_leave_together(service, route, ttl_s):
    waiters = [service.waiter(route, ttl_s=ttl_s) for _ in range(3)]
    for waiter in waiters:
        waiter.is_frozen = True
    assert service.queued == 3
    service.wait(max(2 * ttl_s, 30) - 1)
    assert service.queued == 0


@pytest.mark.parametrize("route", BODIES)
def test_lock_that_becomes_free_between_two_rounds_reaches_the_waiter(service, route):
    waiter = service.waiter(route, pause_s=2)
    service.wait(15.5)
    service.release(service.blocker)
    service.wait(2)
    lease_end = service.world.now + service.call("get", name=NAME)["holders"][0]["remaining_ms"] / 1000
    assert waiter.result_at < waiter.sent_at + waiter.result["expires_in_ms"] / 1000 < lease_end + 0.01


@pytest.mark.parametrize("route", ["hold", "once", "campaign", "claim"])
def test_wait_of_several_rounds_ends_on_time_and_is_one_call(service, route):
    before = service.calls
    waiter = service.waiter(route, wait_s=40, pause_s=1)
    service.wait(41)
    assert waiter.result["code"] == ("not-due" if route == "once" else "lock-timeout")
    assert waiter.result_at - waiter.sent_at == pytest.approx(40, abs=0.2)
    assert service.calls - before == (3 if route == "once" else 1)


def test_due_repeats_pass_an_exhausted_rate_but_copies_of_them_do_not(service):
    waiters = [service.waiter(ttl_s=1) for _ in range(8)]  # Their keepalives use more than the rate.
    service.set_quotas(rate=1, burst=1)
    service.wait(32)
    assert [(len(waiter.passes), waiter.result) for waiter in waiters] == 8 * [(2, None)]
    results = []

    async def send_copy() -> None:
        results.append(await waiters[0].send("router1"))

    service.process.spawn(send_copy(), "copy")
    service.wait(1)
    assert results[0][1]["code"] == "throttled"


def test_pass_is_good_only_for_the_request_that_got_it(service):
    waiter, other = service.waiter(), Waiter(service, "hold", wait_s=1800)
    service.wait(16)
    other.key, other.passes = waiter.key, waiter.passes
    service.process.spawn(other.run(), "other")
    service.wait(1)
    assert other.result["code"] == "invalid-argument"


def test_copies_of_a_request_share_one_due_repeat_for_each_round(service):
    signer = TextSigner("secret")
    rounds, results = Rounds(signer, lambda: True), []

    async def redeem_copies() -> None:
        passes = []
        for _ in range(3):
            passes.append(rounds.start(1, b"wait", 1000, HOUR_MS).signed_pass())
            await asyncio.sleep(1)
        await asyncio.sleep(12)
        results.extend(rounds.redeem(1, b"wait", each) for each in passes)

    service.process.spawn(redeem_copies(), "copies")
    service.wait(16)
    assert results == [True, False, False]


@pytest.mark.parametrize("accept", ["; max-step=600000", ""])
def test_allowance_for_long_steps_does_not_extend_a_grant_that_was_not_seen(service, accept):
    waiter = service.waiter(accept=accept)
    service.release(service.blocker)
    service.wait(6)
    assert waiter.result["expires_in_ms"] == 0
    assert not service.call("get", name=NAME)["held"]


def test_time_in_the_queue_counts_from_the_first_round(service):
    service.waiter()
    service.wait(40)
    detail = service.call("admin", type="lock.history", name=NAME)["result"]
    assert [waiter["waited_ms"] // 1000 for waiter in detail["waiters"]] == [40]


@pytest.mark.parametrize("service", [TICKET_TAKEOVERS_LEVEL - 1], indirect=True)
def test_wait_has_no_rounds_below_the_level(service):
    waiter = service.waiter()
    service.wait(60)
    assert not waiter.passes
    assert_granted_in_order(service, [waiter])
