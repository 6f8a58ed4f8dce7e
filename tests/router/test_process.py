"""Tests a router process with a real node: valid requests, invalid requests, node failures and startup errors."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import (
    Answers,
    EventKind,
    Kind,
    OperationBatch,
    Options,
    Status,
    encode,
)
from holdfast_common.protocol.limits import BATCH_BYTES_MAX, OPERATIONS_PER_BATCH_MAX
from holdfast_common.protocol.messages import Msg, Request
from tests.router.service import OTHER_KEY, Sdk, SentAway, Service
from tests.shard.machine.driver import Op, section
from tests.shard.node.processes import Caller, NodeProcess

pytestmark = pytest.mark.suite("test-integration")


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    service = Service(tmp_path_factory.mktemp("service") / "cluster")
    yield service
    service.stop()


@pytest.fixture(autouse=True)
async def no_connection_is_left() -> AsyncIterator[None]:
    yield
    await Caller.close_all()


async def test_waiter_receives_grant_event_through_router(service: Service) -> None:
    one, two = Sdk(), Sdk()
    await one.open(service)
    await two.open(service)
    group = one.group_of("a")
    first, second = await one.register(group), await two.register(group)
    held = await one.answers(group, section(first, 1, [Op(Kind.ACQUIRE, 1, "a")]))
    assert held.statuses == bytes([Status.OK])
    queued = await two.answers(group, section(second, 1, [Op(Kind.ACQUIRE, 1, "a", wait=30_000)]))
    assert queued.statuses == bytes([Status.QUEUED])
    await one.answers(group, section(first, 2, [Op(Kind.RELEASE, 2, "a", token=held.tokens[0])]))
    event = await two.event()
    assert (event.kind, event.token > held.tokens[0]) == (EventKind.GRANTED, True)


async def test_hello_with_unknown_key_wrong_version_or_wrong_role_is_rejected(service: Service) -> None:
    for fields, code in (({"key": "hf_no"}, 4), ({"version": 9}, 3), ({"role": "router"}, 4)):
        caller = Caller()
        await caller.dial(service.address)
        wanted: dict[str, Any] = {"role": "client", "key": service.key, **fields}
        assert await caller.refused({"secret": "", "cluster": ""}, **wanted) == code
        await caller.closed.wait()


async def test_name_of_another_group_does_not_fail_the_rest_of_its_batch(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    group = sdk.group_of("stays")
    client = await sdk.register(group)
    other = next(name for name in map(str, range(100)) if sdk.group_of(name) != group)
    batch = section(client, 1, [Op(Kind.RELEASE, 1, other), Op(Kind.RELEASE, 2, "stays")])
    assert (await sdk.answers(group, batch)).statuses == bytes([Status.MOVED, Status.NOT_HELD])
    sdk.connection.abort()


async def test_invalid_requests_are_rejected_without_closing_connection(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    group = sdk.group_of("a")
    client = await sdk.register(group)
    many = section(client, 1, [Op(Kind.ACQUIRE, n + 1, "a") for n in range(OPERATIONS_PER_BATCH_MAX + 1)])
    wrong: list[tuple[int, OperationBatch | bytes, int, Code]] = [
        (group, b"\xc0", Msg.OPS, Code.BAD_MESSAGE),
        (group, os.urandom(0) + encode([1, 2]), Msg.OPS, Code.BAD_MESSAGE),
        (group, many, Msg.OPS, Code.TOO_LARGE),
        (group, section(client, 1, [Op(Kind.ALLOT, 1, "a")]), Msg.OPS, Code.BAD_MESSAGE),
        (group, section(client, 1, [Op(Kind.ACQUIRE, 1, "a")]), Msg.READ, Code.BAD_MESSAGE),
        (0, section(client, 1, [Op(Kind.KEEPALIVE, 1)]), Msg.OPS, Code.NO_SUCH_GROUP),
        (99, section(client, 1, [Op(Kind.KEEPALIVE, 1)]), Msg.OPS, Code.NO_SUCH_GROUP),
    ]
    for target, columns, kind, code in wrong:
        assert await sdk.request(target, columns, kind=kind) == code
    for deadline_ms in (0, -1, 60_001):
        assert await sdk.request(group, section(client, 1, []), deadline_ms=deadline_ms) == Code.INVALID
    sdk.connection.send(Msg.OPS, group, 777, bytes(BATCH_BYTES_MAX + 100))
    assert await sdk.reply(777) == Code.TOO_LARGE
    sdk.connection.send(Msg.META, group, 778, b"")
    assert await sdk.reply(778) == Code.BAD_MESSAGE
    release = OperationBatch(client, 1, bytes([Kind.RELEASE]), [1], ["a"], [0], [1], [0], [0], {7: Options()})
    fine = await sdk.answers(group, release)
    assert fine.statuses == bytes([Status.NOT_HELD])


@pytest.mark.parametrize("through", ["the same router", "another router"])
async def test_client_that_uses_the_number_of_another_neither_receives_nor_diverts_its_events(
    service: Service, through: str
) -> None:
    one, two, thief, colleague = Sdk(), Sdk(), Sdk(), Sdk()
    await one.open(service)
    await two.open(service)
    await colleague.open(service)
    with service.another_router() as address:
        await thief.open(service, key=OTHER_KEY, address=address if through == "another router" else "")
        name = f"secret/{through}"
        group = one.group_of(name)
        first, second = await one.register(group), await two.register(group)
        held = await one.answers(group, section(first, 1, [Op(Kind.ACQUIRE, 1, name)]))
        await two.answers(group, section(second, 1, [Op(Kind.ACQUIRE, 1, name, wait=30_000)]))
        for claims in (thief, colleague):
            await claims.request(group, section(second, 1, [Op(Kind.SESSIONS)]), kind=Msg.READ)
        refused = await thief.answers(group, section(second, 1, [Op(Kind.KEEPALIVE, 1)]))
        assert refused.statuses == bytes([Status.UNREGISTERED])
        await one.answers(group, section(first, 2, [Op(Kind.RELEASE, 2, name, token=held.tokens[0])]))
        await two.event()
        await thief.request(group, section(second, 1, [Op(Kind.SESSIONS)]), kind=Msg.READ)
        assert thief.events == []


async def test_malformed_batch_does_not_affect_other_batches(service: Service) -> None:
    good, bad = Sdk(), Sdk()
    await good.open(service)
    await bad.open(service, key=OTHER_KEY)
    group = good.group_of("a")
    number = await good.register(group)
    columns: list[Any] = [number, 1, bytes([Kind.KEEPALIVE]), [1], [""], [0], [0], [0], [0], {}]
    uneven, longer = list(columns), [*columns, 0]
    columns[5] = ["text"]
    uneven[6] = []
    for wrong in (columns, uneven, longer):
        bad.connection.send(Msg.OPS, group, 9, encode(Request(5000, msgspec.Raw(encode(wrong)))))
        fine = await good.answers(group, section(number, 1, [Op(Kind.RELEASE, 1, "a", token=1)]))
        assert fine.statuses == bytes([Status.NOT_HELD])
        assert await bad.reply(9) == Code.BAD_MESSAGE


async def test_reads_with_invalid_limit_or_cursor_do_not_crash_node(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    group = sdk.group_of("a")
    for kind in (Kind.LIST, Kind.SESSIONS):
        for options in (Options(limit=-1), Options(cursor="9" * 5000)):
            found = await sdk.request(group, section(0, 0, [Op(kind, options=options)]), kind=Msg.READ)
            assert isinstance(found, Answers)
    assert service.node.process.poll() is None


async def test_thousand_pipelined_status_requests_all_get_responses(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    for request in range(1, 1001):
        sdk.connection.send(Msg.STATUS, 0, request, b"")
    answered: set[int] = set()
    while len(answered) < 1000:
        kind, _, request, _ = await sdk.next()
        if kind == Msg.STATUS:
            answered.add(request)


async def back(service: Service) -> Sdk:
    """Reconnect until the only router can reach its node again, and return the new client."""
    async with asyncio.timeout(10):
        while True:
            sdk = Sdk()
            try:
                await sdk.open(service)
                return sdk
            except SentAway:
                await sdk.closed.wait()


async def test_request_without_leader_fails_within_deadline_and_succeeds_after_restart(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    group = sdk.group_of("c")
    client = await sdk.register(group)
    asked = section(client, 1, [Op(Kind.ACQUIRE, 1, "c")])
    service.node.stop(signal.SIGKILL)
    began = asyncio.get_running_loop().time()
    code = await sdk.request(group, asked, deadline_ms=300)
    assert code in (Code.UNAVAILABLE, Code.OUTCOME_UNKNOWN)
    assert asyncio.get_running_loop().time() - began < 4
    service.node = NodeProcess(service.root / "node-1")
    try:
        answer = await sdk.answers(group, asked)
    except SentAway:
        # If the node restarts slowly, the router disconnects its clients in the meantime.
        answer = await (await back(service)).answers(group, asked)
    assert answer.statuses == bytes([Status.OK])


async def test_router_disconnects_clients_while_no_node_is_reachable_and_recovers(service: Service) -> None:
    sdk = Sdk()
    await sdk.open(service)
    group = sdk.group_of("away")
    client = await sdk.register(group)
    asked = section(client, 1, [Op(Kind.ACQUIRE, 1, "away")])
    before = await sdk.answers(group, asked)
    service.node.stop(signal.SIGKILL)
    await sdk.sent_away()
    with pytest.raises(SentAway, match="cannot reach any node"):
        await Sdk().open(service)
    service.node = NodeProcess(service.root / "node-1")
    after = await (await back(service)).answers(group, asked)
    assert (before.statuses, after.tokens) == (bytes([Status.OK]), before.tokens)


async def test_random_bytes_close_only_their_own_connection(service: Service) -> None:
    for garbage in (b"GET / HTTP/1.1\r\n\r\n", os.urandom(1000), bytes(64)):
        caller = Caller()
        await caller.dial(service.address)
        assert caller.connection.transport is not None
        caller.connection.transport.write(garbage)
        await caller.closed.wait()
    sdk = Sdk()
    await sdk.open(service)


def test_startup_failure_prints_reason_and_sets_exit_code(service: Service, tmp_path: Path) -> None:
    def start(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "holdfast_router", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)

    formation = str(service.root / "formation.json")
    taken = start("--formation", formation, "--listen", service.address)
    assert (taken.returncode, "cannot listen" in taken.stderr) == (5, True)
    missing = start("--formation", str(tmp_path / "none"))
    assert (missing.returncode, "cannot read" in missing.stderr) == (3, True)
    assert start("--formation", formation, "--listen", "nonsense").returncode == 2
    assert start("--formation", formation, "--tls-cert", "x").returncode == 2


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--listen", "127.0.0.1:99999"], "0 to 65535"),
        (["--listen", "no.such.host.invalid:1"], "cannot listen on no.such.host.invalid:1"),
        (["--tls-cert", "NONE", "--tls-key", "NONE"], "cannot read certificate NONE"),
        (["--tls-cert", "JUNK", "--tls-key", "NONE"], "cannot read key NONE"),
        (["--tls-cert", "JUNK", "--tls-key", "JUNK"], "must contain a PEM certificate"),
        (["--tls-cert", "CERT", "--tls-key", "ENCRYPTED"], "is encrypted"),
    ],
)
def test_invalid_arguments_print_message_without_traceback(
    service: Service, tmp_path: Path, arguments: list[str], words: str
) -> None:
    (tmp_path / "JUNK").write_text("junk")
    if "CERT" in arguments:
        issued = trustme.CA().issue_cert("127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(tmp_path / "CERT")
        key = serialization.load_pem_private_key(issued.private_key_pem.bytes(), None)
        secret = serialization.BestAvailableEncryption(b"secret")
        form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8)
        (tmp_path / "ENCRYPTED").write_bytes(key.private_bytes(*form, secret))
    command = [sys.executable, "-m", "holdfast_router", "--formation", str(service.root / "formation.json"), *arguments]
    wrong = subprocess.run(
        command, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=20, check=False
    )
    assert (wrong.returncode, words in wrong.stderr, "Traceback" in wrong.stderr) == (2, True, False), wrong.stderr


def test_formation_with_invalid_address_is_rejected(service: Service, tmp_path: Path) -> None:
    formation = {**service.formation, "nodes": [[1, "127.0.0.1:99999", "x"]]}
    (tmp_path / "formation.json").write_text(json.dumps(formation))
    command = [sys.executable, "-m", "holdfast_router", "--formation", str(tmp_path / "formation.json")]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert (refused.returncode, "1 to 65535" in refused.stderr) == (3, True), refused.stderr
