"""Jobs over HTTP and gRPC whose start meets a fault, or whose response is lost. The servers run on simulated time."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from itertools import product

import pytest

from holdfast.v1.recipes_pb2 import OnceRequest, OnceResponse
from holdfast_common.protocol.frames import Kind
from holdfast_router.grpc.statuses import duration_of
from holdfast_router.operations.local_transport import LocalTransport
from tests.simulation.lines import Call, Grpc, Http, Refused, ask, take_response
from tests.simulation.plan import Plan
from tests.simulation.processes import ClientMachine
from tests.simulation.run import KEY, Run
from tests.support.job_faults import FAULTS, JOBS, RETRY_AFTER_S, TTLS_S, at_each_step

pytestmark = pytest.mark.guarantee

NOT_DUE = "not-due"


class Service:
    """A node, two routers and a caller."""

    def __init__(self, run: Run, interface: str) -> None:
        self.world, self.interface = run.world, interface
        for server in (*run.nodes, *run.routers):
            server.start()
        self._process = ClientMachine(self.world, "client", run.routers, KEY).boot()
        self.wait(2.0)
        self.once("router1", "first", "plain")  # The first acquire is repeated until the group has a quota share.

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + seconds)

    def once(self, router: str, name: str, job: str, request_id: str = "", **more: float) -> int | Refused:
        """Call a job, and return its token or its error."""
        fields = JOBS[job] | more | {"name": name}
        times_ms = {each: round(fields.pop(each) * 1000) for each in ("every", "ttl", "wait") if each in fields}
        results: list[int | Refused] = []

        async def call() -> None:
            try:
                send = self._over_http if self.interface == "http" else self._over_grpc
                results.append(await send(router, fields, times_ms, request_id))
            except Refused as error:
                results.append(error)

        self._process.spawn(call(), "call")
        assert self.world.run(self.world.now + 60, lambda: bool(results))
        return results[0]

    async def _over_http(self, router: str, fields: dict, times_ms: dict, request_id: str) -> int:
        front = Http(KEY)
        request = front.request("once", fields | {f"{each}_ms": ms for each, ms in times_ms.items()}, request_id)
        return front.answer("once", await ask(Call(), router, front.port, request))["token"]

    async def _over_grpc(self, router: str, fields: dict, times_ms: dict, request_id: str) -> int:
        front = Grpc(KEY)
        times = {each: duration_of(ms) for each, ms in times_ms.items()}
        message = OnceRequest(request_id=request_id, **fields, **times)
        came = await ask(Call(), router, front.port, front.frame("Once", message))
        return OnceResponse.FromString(take_response(bytearray(came))).grant.token


@pytest.fixture(params=["http", "grpc"])
def service(request: pytest.FixtureRequest) -> Iterator[Service]:
    run = Run(Plan(1, groups=1, routers=2, clients=(), faults=(), nodes=1))
    with contextlib.ExitStack() as stack:
        stack.callback(run.world.dispose)
        stack.enter_context(run.simulated())
        yield Service(run, request.param)


@contextlib.contextmanager
def injected(fault) -> Iterator[None]:
    send = LocalTransport.send
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalTransport, "send", lambda self, *sent: fault.send(self.core, partial(send, self), *sent))
        yield


@pytest.mark.parametrize(
    ("service", "job", "retry", "course"),
    [
        ("http", "schedule", False, "prompt"),
        ("http", "plain", False, "lost lease"),
        ("http", "plain", True, "top-up"),
        ("grpc", "zoned", True, "prompt"),
        ("grpc", "zoned", False, "top-up"),
        ("grpc", "schedule", False, "lost lease"),
    ],
    indirect=["service"],
)
def test_request_that_meets_a_fault_at_any_step_loses_no_run(service, job, retry, course):
    hits = set()
    for fault in FAULTS:
        for name, each in at_each_step(fault, course, retry=retry):
            with injected(each):
                result = service.once("router1", name, job, name, retry=retry, ttl=TTLS_S[course], wait=4)
            hits.add(each.hit)
            if isinstance(result, int):
                assert service.once("router2", name, job, retry=retry).code == NOT_DUE, each
                continue
            assert result.code != NOT_DUE, each
            if result.definite or retry:
                assert isinstance(service.once("router2", name, job, retry=retry, wait=15), int), (each, result)
            service.wait(RETRY_AFTER_S if fault == "rate" else 0.0)
    assert {"prompt": Kind.MARK, "top-up": Kind.RENEW, "lost lease": Kind.ACQUIRE}[course] in hits


def test_request_that_is_repeated_after_a_lost_response_gets_its_grant_or_no_run(service):
    for job, retry, router in product(JOBS, (False, True), ("router1", "router2")):
        name = f"{job}/{retry}/{router}"
        first, again = (service.once(each, name, job, name, retry=retry) for each in ("router1", router))
        if retry or (service.interface, router) == ("http", "router1"):
            assert again == first, name
        else:  # Only the HTTP router that has sent the grant remembers it.
            assert again.code == NOT_DUE, name
