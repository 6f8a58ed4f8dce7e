"""Tests that real node processes keep acknowledged data and report why they cannot serve."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import EventKind, Kind, Status, decode_events, encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.limits import (
    GROUP_REQUEST_BYTES_MAX,
    HELLO_BYTES_MAX,
    LINK_CHECK_S,
    LINK_SILENT_CHECKS,
    PROTOCOL_VERSION,
)
from holdfast_common.protocol.messages import (
    Hello,
    MetaRecord,
    Msg,
    Role,
    decode_beat,
    decode_delta,
    decode_meta,
    decode_refusal,
)
from holdfast_common.protocol.stream import pack
from holdfast_shard.formation import CATCHING_UP_MARKER_FILE, JOURNAL_MARKER_FILE
from holdfast_shard.raft.segments import SYNC_RECORD
from tests.shard.machine.driver import Op, frame, section
from tests.shard.node.processes import Caller, NodeProcess, Refused, operate, run, until_leads
from tests.support.ports import free_addresses

pytestmark = pytest.mark.suite("test-integration")

REGISTER = frame(1, section(0, 0, [Op(Kind.REGISTER)]))


class Cluster:
    def __init__(self, root: Path, nodes: int = 3, replicas: int | None = None) -> None:
        self.root = root
        self.addresses = free_addresses(nodes)
        shape = ["--groups", "1", "--replicas", str(replicas or nodes)]
        formed = run("form", "--nodes", ",".join(self.addresses), *shape, "--out", str(root))
        assert formed.returncode == 0, formed.stderr
        self.formation: dict[str, Any] = json.loads((root / "formation.json").read_text())
        # The tests talk to a leader directly and follow no redirect, so the controller must not move it.
        self.nodes = {number: NodeProcess(root / f"node-{number}", "--keep-leaders") for number in range(1, nodes + 1)}

    async def leader(self) -> Caller:
        return await until_leads(self.formation, self.addresses)

    def stop(self) -> None:
        for node in self.nodes.values():
            node.stop()


@pytest.fixture(autouse=True)
async def no_connection_is_left() -> AsyncIterator[None]:
    yield
    await Caller.close_all()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path / "cluster")
    yield cluster
    cluster.stop()


async def test_retry_gets_the_same_grant_after_a_crash_of_the_leader_or_the_whole_cluster(
    cluster: Cluster,
) -> None:
    caller = await cluster.leader()
    client = (await operate(caller, REGISTER)).tokens[0]
    acquire = frame(1, section(client, 1, [Op(Kind.ACQUIRE, 1, "a", ttl=60_000)]))
    first = await operate(caller, acquire)
    assert first.statuses == bytes([Status.OK])
    status = await caller.ask(Msg.STATUS, 0, b"")
    cluster.nodes[status["node"]].stop(signal.SIGKILL)
    caller = await cluster.leader()
    assert await operate(caller, acquire) == first
    for node in cluster.nodes.values():
        node.stop(signal.SIGKILL)
    cluster.nodes = {number: NodeProcess(cluster.root / f"node-{number}") for number in cluster.nodes}
    caller = await cluster.leader()
    assert await operate(caller, acquire) == first
    other = (await operate(caller, REGISTER)).tokens[0]
    busy = await operate(caller, frame(1, section(other, 1, [Op(Kind.ACQUIRE, 1, "a")])))
    assert busy.statuses == bytes([Status.BUSY])


@pytest.mark.long
async def test_node_is_ready_only_while_it_has_a_leader_and_has_caught_up(cluster: Cluster) -> None:
    async def until_readiness(status_code: int) -> str:
        async with asyncio.timeout(60), httpx.AsyncClient(timeout=30, trust_env=False) as http:
            while (response := await http.get(url)).status_code != status_code:
                pass
        return response.text

    async def applied(caller: Caller) -> int:
        return next(row["applied"] for row in (await caller.ask(Msg.STATUS, 0, b""))["groups"] if row["group"] == 1)

    cluster.nodes[3].stop()
    leader = await cluster.leader()
    for _ in range(20):
        client = (await operate(leader, REGISTER)).tokens[0]
        acquires = [Op(Kind.ACQUIRE, seq, f"{client}/{seq}", ttl=600_000) for seq in range(1, 1001)]
        await operate(leader, frame(1, section(client, 1, acquires)))
    missed = await applied(leader)
    cluster.nodes[3] = NodeProcess(cluster.root / "node-3", "--metrics", "127.0.0.1:0")
    url = f"http://{cluster.nodes[3].line['metrics']}/readyz"
    follower = Caller()
    await follower.dial(cluster.addresses[2])
    await follower.hello(cluster.formation)
    await until_readiness(200)
    assert await applied(follower) >= missed
    for number in (1, 2):
        cluster.nodes[number].stop(signal.SIGKILL)
    assert "no leader" in await until_readiness(503)


@pytest.mark.long
async def test_replacement_for_lost_disk_catches_up(cluster: Cluster) -> None:
    caller = await cluster.leader()
    client = (await operate(caller, REGISTER)).tokens[0]
    acquire = frame(1, section(client, 1, [Op(Kind.ACQUIRE, 1, "a", ttl=600_000)]))
    first = await operate(caller, acquire)
    cluster.stop()
    survivors = [str(cluster.root / f"node-{number}") for number in (1, 3)]
    replaced = run("replace", "--node", "2", *survivors, "--out", str(cluster.root / "node-2-new"))
    assert replaced.returncode == 0, replaced.stderr
    cluster.formation = json.loads((cluster.root / "node-1" / "formation.json").read_text())
    cluster.nodes = {
        number: NodeProcess(cluster.root / name) for number, name in {1: "node-1", 2: "node-2-new", 3: "node-3"}.items()
    }
    caller = await cluster.leader()
    assert await operate(caller, acquire) == first
    fresh = cluster.root / "node-2-new" / CATCHING_UP_MARKER_FILE
    digests: set[str] = set()
    while fresh.exists() or len(digests) != 1:
        digests = set()
        for address in cluster.addresses:
            other = Caller()
            await other.dial(address)
            await other.hello(cluster.formation)
            status = await other.ask(Msg.STATUS, 0, b"")
            digests |= {f"{row['digest_index']} {row['digest']}" for row in status["groups"] if row["group"] == 1}
            other.connection.close()
    (cluster.root / "node-2" / "formation.json").write_bytes((cluster.root / "node-1" / "formation.json").read_bytes())
    old = run("node", "--data", str(cluster.root / "node-2"))
    assert (old.returncode, "was replaced" in old.stderr) == (3, True)


async def test_invalid_handshakes_are_rejected_and_node_keeps_serving(cluster: Cluster) -> None:
    leader = await cluster.leader()
    node = cluster.addresses[0]
    wrong: list[tuple[dict[str, Any], Code]] = [
        ({"version": 99}, Code.VERSION),
        ({"cluster": "other"}, Code.WRONG_CLUSTER),
        ({"key": "wrong"}, Code.UNAUTHENTICATED),
        ({"role": "client"}, Code.UNAUTHENTICATED),
        ({"role": "node", "node": 2, "identity": "stranger"}, Code.WRONG_CLUSTER),
    ]
    for fields, code in wrong:
        caller = Caller()
        await caller.dial(node)
        assert await caller.refused(cluster.formation, **fields) == code
        await caller.closed.wait()
    refused_early = [
        (b"GET / HTTP/1.1\r\n\r\n", Code.TOO_LARGE),
        (bytes(100), Code.BAD_MESSAGE),
        (pack(Msg.HELLO, 0, 0, bytes(HELLO_BYTES_MAX + 1)), Code.TOO_LARGE),
        (pack(Msg.HELLO, 0, 0, bytes(HELLO_BYTES_MAX)), Code.BAD_MESSAGE),
        (pack(Msg.PING, 0, 0, b"") * 1000, Code.BAD_MESSAGE),
    ]
    for garbage, code in refused_early:
        caller = Caller()
        await caller.dial(node)
        assert caller.connection.transport is not None
        caller.connection.transport.write(garbage)
        kind, _, request, body = await caller.next()
        assert (kind, request, decode_refusal(body).code) == (Msg.REFUSED, 0, code)
        await caller.closed.wait()
        assert caller.messages.empty()
    caller = Caller()
    await caller.dial(node)
    assert caller.connection.transport is not None
    caller.connection.transport.write(os.urandom(500))
    await caller.closed.wait()
    twice = Caller()
    await twice.dial(node)
    assert (await twice.hello(cluster.formation))[0] == Msg.WELCOME
    wanted = {"role": "node", "node": 2, "identity": cluster.formation["nodes"][1][2]}
    kind, body = await twice.hello(cluster.formation, **wanted)
    while kind != Msg.REFUSED:
        kind, _, _, body = await twice.next()
    assert decode_refusal(body).code == Code.BAD_MESSAGE
    await twice.closed.wait()
    early = Caller()
    await early.dial(node)
    early.connection.send(Msg.OPS, 1, 1, REGISTER)
    kind, _, _, body = await early.next()
    assert (kind, decode_refusal(body).code) == (Msg.REFUSED, Code.BAD_MESSAGE)
    assert (await operate(leader, REGISTER)).statuses == bytes([Status.OK])


@pytest.mark.long
async def test_silent_router_or_peer_is_disconnected_and_responsive_one_is_kept(cluster: Cluster) -> None:
    answering = Caller()
    await answering.dial(cluster.addresses[0])
    await answering.hello(cluster.formation)
    host, _, port = cluster.addresses[0].rpartition(":")
    me = cluster.formation["nodes"][2]

    async def seconds_until_closed(hello: Hello) -> float:
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(pack(Msg.HELLO, 0, 0, encode(hello)))
        began = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(15):
                while await reader.read(1 << 16):
                    pass
        except ConnectionError:
            pass  # unread data turns the close into a connection reset
        writer.close()
        return asyncio.get_running_loop().time() - began

    secret, number = cluster.formation["secret"], cluster.formation["cluster"]
    cluster.nodes.pop(3).stop()
    writes = encode({me[2]: 1 << 40})  # A low number would be refused as that of an old copy.
    took = await asyncio.gather(
        seconds_until_closed(Hello(PROTOCOL_VERSION, Role.ROUTER, secret, number, levels=SUPPORTED_LEVELS)),
        seconds_until_closed(
            Hello(PROTOCOL_VERSION, Role.NODE, secret, number, me[0], me[2], levels=SUPPORTED_LEVELS, writes=writes)
        ),
    )
    assert min(took) > LINK_CHECK_S * LINK_SILENT_CHECKS - 0.1
    assert not answering.closed.is_set()


async def test_invalid_group_request_is_rejected_without_closing_connection(cluster: Cluster) -> None:
    caller = await cluster.leader()
    for body, code in [
        (b"\xc1", Code.BAD_MESSAGE),
        (encode({"a": 1}), Code.BAD_MESSAGE),
        (encode(bytes(GROUP_REQUEST_BYTES_MAX)), Code.TOO_LARGE),
    ]:
        with pytest.raises(Refused) as caught:
            await operate(caller, body)
        assert caught.value.refusal.code == code
    with pytest.raises(Refused) as caught:
        await operate(caller, REGISTER, group=99)
    assert caught.value.refusal.code == Code.NO_SUCH_GROUP
    assert (await operate(caller, REGISTER)).statuses == bytes([Status.OK])


@pytest.mark.long
def test_startup_failures_report_cause_and_exit_code(cluster: Cluster, tmp_path: Path) -> None:
    directory = cluster.root / "node-1"
    in_use = run("node", "--data", str(directory))
    assert (in_use.returncode, "in use" in in_use.stderr) == (3, True)
    missing = run("node", "--data", str(tmp_path / "nothing"))
    assert (missing.returncode, "form a cluster first" in missing.stderr) == (3, True)
    other = run(
        "form", "--nodes", cluster.addresses[0], "--groups", "1", "--replicas", "1", "--out", str(tmp_path / "o")
    )
    assert other.returncode == 0
    taken = run("node", "--data", str(tmp_path / "o" / "node-1"))
    assert (taken.returncode, "cannot listen" in taken.stderr) == (5, True)
    assert run("form", "--nodes", "nonsense", "--out", str(tmp_path / "p")).returncode == 2
    cluster.nodes.pop(1).stop()
    for journal in directory.glob("journal-*"):
        journal.unlink()
    lost = run("node", "--data", str(directory))
    assert (lost.returncode, "lost its journal" in lost.stderr) == (3, True)


@pytest.mark.parametrize(
    ("listen", "words"),
    [
        ("127.0.0.1:99999", "0 to 65535"),
        ("nonsense", "HOST:PORT"),
        (":7001", "HOST:PORT"),
        ("no.such.host.invalid:7001", "cannot listen on no.such.host.invalid:7001"),
        ("a..b:7001", "one host name or IP address"),
    ],
)
def test_invalid_listen_address_is_usage_error(listen: str, words: str, tmp_path: Path) -> None:
    run("form", "--nodes", free_addresses(1)[0], "--replicas", "1", "--out", str(tmp_path))
    wrong = run("node", "--data", str(tmp_path / "node-1"), "--listen", listen)
    assert (wrong.returncode, words in wrong.stderr, "Traceback" in wrong.stderr) == (2, True, False), wrong.stderr


def test_damaged_directory_exits_with_one_line_message(tmp_path: Path) -> None:
    run("form", "--nodes", free_addresses(1)[0], "--replicas", "1", "--out", str(tmp_path))
    directory = tmp_path / "node-1"
    for name, damage in (("formation.json", b'{"slots": ""}'), ("identity", b"\xff\xfe\x00")):
        before = (directory / name).read_bytes()
        (directory / name).write_bytes(damage)
        damaged = run("node", "--data", str(directory))
        said = [line for line in damaged.stderr.splitlines() if not line.startswith("{")]
        assert (damaged.returncode, len(said)) == (3, 1), damaged.stderr
        (directory / name).write_bytes(before)


def test_unwritable_directory_exits_with_disk_error_code(tmp_path: Path) -> None:
    formed = run("form", "--nodes", free_addresses(1)[0], "--replicas", "1", "--out", str(tmp_path))
    assert formed.returncode == 0
    (tmp_path / "node-1" / f"{JOURNAL_MARKER_FILE}.tmp").mkdir()
    failed = run("node", "--data", str(tmp_path / "node-1"))
    assert (failed.returncode, "Traceback" in failed.stderr) == (4, False), failed.stderr


@pytest.mark.long
def test_node_with_corrupt_journal_refuses_to_start(cluster: Cluster) -> None:
    cluster.nodes.pop(1).stop()
    (journal,) = sorted((cluster.root / "node-1").glob("journal-*"))[:1]
    data = bytearray(journal.read_bytes())
    data[len(data) // 2] ^= 0x40
    journal.write_bytes(data)
    damaged = run("node", "--data", str(cluster.root / "node-1"))
    assert (damaged.returncode, "damaged" in damaged.stderr) == (3, True)


@pytest.mark.long
async def test_idle_node_writes_sync_record_and_keeps_leadership(cluster: Cluster) -> None:
    for group in (0, 1):
        caller = await until_leads(cluster.formation, cluster.addresses, group)
    before = await caller.ask(Msg.STATUS, 0, b"")

    def last_kinds() -> set[bytes]:
        journals = [path for node in cluster.nodes.values() for path in node.directory.glob("journal-*.log")]
        return {data[data.rindex(SYNC_RECORD[:3]) :][:4] for data in map(Path.read_bytes, journals)}

    async with asyncio.timeout(10):
        while last_kinds() != {SYNC_RECORD}:
            await asyncio.sleep(0.05)
    # Wait longer than the time after which a leader with an unsynced write steps down.
    await asyncio.sleep(1.2)
    await operate(caller, REGISTER)
    after = await caller.ask(Msg.STATUS, 0, b"")
    assert [group["term"] for group in after["groups"]] == [group["term"] for group in before["groups"]]
    for node in cluster.nodes.values():
        assert node.stop() == 0
    assert last_kinds() == {SYNC_RECORD}


async def test_node_announces_its_new_address_to_routers(cluster: Cluster) -> None:
    await cluster.leader()
    cluster.nodes.pop(3).stop()
    (address,) = free_addresses(1)
    cluster.nodes[3] = NodeProcess(cluster.root / "node-3", "--listen", address)
    caller = Caller()
    await caller.dial(cluster.addresses[0])
    await caller.hello(cluster.formation)
    while True:
        kind, _, _, body = await caller.next()
        if kind in (Msg.META, Msg.TENANTS) and address.encode() in body:
            break


async def until_meta(cluster: Cluster, node: int, address: str) -> MetaRecord:
    """Wait until node 1 reports ``address`` for ``node``, and return its meta record."""
    caller = Caller()
    async with asyncio.timeout(20):
        await caller.dial(cluster.nodes[1].address)
        await caller.hello(cluster.formation)
        record: MetaRecord | None = None
        while record is None or record.nodes[node - 1].address != address:
            kind, _, _, body = await caller.next()
            if kind == Msg.META:
                record = decode_meta(body)
            elif kind == Msg.TENANTS:
                assert record is not None
                delta = decode_delta(body)
                record = msgspec.structs.replace(record, version=delta.version, nodes=delta.nodes or record.nodes)
        return record


def restart(cluster: Cluster, number: int, *extra: str) -> None:
    cluster.nodes.pop(number).stop()
    cluster.nodes[number] = NodeProcess(cluster.root / f"node-{number}", *extra)


@pytest.fixture
def two(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of two nodes in which only node 1 has a replica of the meta group."""
    cluster = Cluster(tmp_path / "cluster", nodes=2, replicas=1)
    yield cluster
    cluster.stop()


async def test_client_returning_to_earlier_router_receives_each_event_once(two: Cluster) -> None:
    """The router that the client used in between has disconnected."""

    async def acquire(caller: Caller, client: int, seq: int, name: str) -> int:
        op = Op(Kind.ACQUIRE, seq, name, ttl=60_000, wait=60_000)
        return (await operate(caller, frame(1, section(client, 1, [op])))).tokens[0]

    first, second = await two.leader(), Caller()
    holder, waiter = [(await operate(first, REGISTER)).tokens[0] for _ in range(2)]
    token = await acquire(first, holder, 1, "a")
    await acquire(first, waiter, 1, "a")
    await second.dial(two.addresses[0])
    await second.hello(two.formation, identity="second")
    await acquire(second, waiter, 2, "b")
    second.connection.close()
    kind = routers = -1
    while kind != Msg.BEAT or routers:
        kind, _, _, body = await first.next()
        routers = decode_beat(body).routers if kind == Msg.BEAT else -1
    await acquire(first, waiter, 3, "c")
    await operate(first, frame(1, section(holder, 1, [Op(Kind.RELEASE, 2, "a", token=token)])))
    while kind != Msg.EVENTS:
        kind, _, _, body = await first.next()
    assert [event.kind for event in decode_events(body)] == [EventKind.GRANTED]


@pytest.mark.long
@pytest.mark.parametrize("number", [1, 2])
async def test_node_returning_to_original_address_announces_it_again(two: Cluster, number: int) -> None:
    (elsewhere,) = free_addresses(1)
    restart(two, number, "--listen", elsewhere)
    moved = await until_meta(two, number, elsewhere)
    restart(two, number)
    back = await until_meta(two, number, two.addresses[number - 1])
    assert (moved.version, back.version) == (2, 3)
    restart(two, number)
    assert (await until_meta(two, number, two.addresses[number - 1])).version == 3
    restart(two, number, "--listen", elsewhere)
    assert (await until_meta(two, number, elsewhere)).version == 4, "repeating an address must not add a version"


@pytest.mark.long
async def test_advertised_address_is_announced_without_resolving_it(two: Cluster) -> None:
    port = int(free_addresses(1)[0].rpartition(":")[2])
    restart(two, 1, "--plaintext", "--listen", f"0.0.0.0:{port}", "--advertise", f"node-1.example:{port}")
    assert two.nodes[1].address == f"0.0.0.0:{port}"
    await until_meta(two, 1, f"node-1.example:{port}")
    restart(two, 1, "--listen", f"localhost:{port}")
    await until_meta(two, 1, f"localhost:{port}")
    restart(two, 1, "--listen", "127.0.0.1:0")
    await until_meta(two, 1, two.nodes[1].address)
    restart(two, 1, "--advertise", "node-1.example:1")
    assert two.nodes[1].address == two.addresses[0]
    await until_meta(two, 1, "node-1.example:1")


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["--listen", "0.0.0.0:7001"], "HOST:PORT"),
        (["--listen", "[::]:7001"], "HOST:PORT"),
        (["--listen", "0.0.0.0:7001", "--advertise", "0.0.0.0:7001"], "got the wildcard"),
        (["--listen", "127.0.0.1:7001", "--advertise", "[::]:7001"], "got the wildcard"),
        (["--advertise", "node-1.example:0"], "HOST:PORT"),
        (["--advertise", "node-1.example"], "HOST:PORT"),
    ],
)
def test_unreachable_advertised_address_is_rejected(arguments: list[str], hint: str, tmp_path: Path) -> None:
    refused = run("node", "--data", str(tmp_path / "missing"), *arguments)
    assert (refused.returncode, hint in refused.stderr, "--advertise" in refused.stderr) == (2, True, True)


@pytest.mark.parametrize("address", ["0:7001", ":::7001"])
def test_wildcard_in_an_irregular_form_is_rejected(address: str, tmp_path: Path) -> None:
    refused = run("node", "--data", str(tmp_path / "missing"), "--listen", address)
    assert (refused.returncode, "--listen" in refused.stderr, "HOST:PORT" in refused.stderr) == (2, True, True)


def test_forming_a_cluster_rejects_a_wildcard_node_address(tmp_path: Path) -> None:
    refused = run("form", "--nodes", "0.0.0.0:7001", "--replicas", "1", "--out", str(tmp_path))
    assert (refused.returncode, "got the wildcard" in refused.stderr) == (2, True)
