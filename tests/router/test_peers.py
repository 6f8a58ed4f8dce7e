"""Tests the exchange of messages between routers, with a real node."""

import asyncio
import json
import sys

import msgspec
import pytest

from holdfast_common.protocol.relay import PAYLOAD_BYTES_MAX, RouterRecord, RouterState
from holdfast_router.peers import Notice, Query
from tests.router.routers import Node
from tests.support.polling import until

REPEAT = Query("repeat", int, bytes)
GREETING = Notice("greeting", str)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = Node(tmp_path_factory.mktemp("peers") / "cluster")
    yield node
    node.process.stop()


@pytest.fixture
async def routers(node):
    started = [await node.router() for _ in range(3)]
    await until(lambda: all(len(each.peers.others()) >= 2 for each in started))
    yield started
    for each in started:
        await each.close()


async def test_query_returns_responses_and_names_routers_that_cannot_respond(routers):
    first, second, third = (each.peers for each in routers)
    first.serve(REPEAT, lambda count: b"a")
    second.serve(REPEAT, lambda count: b"b" * count)

    gathered = await first.gather(REPEAT, 2, timeout_s=20)
    assert gathered.responses == {first.own_record: b"a", second.own_record: b"bb"}
    assert gathered.missing == [third.own_record]

    among = await first.gather(REPEAT, 2, timeout_s=20, among={third.own_record.identity})
    assert (list(among.responses), among.missing) == ([first.own_record], [third.own_record])

    too_large = await first.gather(REPEAT, PAYLOAD_BYTES_MAX + 1, timeout_s=20)
    assert set(too_large.missing) == {second.own_record, third.own_record}


def test_record_of_a_router_of_0_12_0_is_decoded():
    sent = msgspec.msgpack.encode(["id", "host", "host:1", RouterState.UP, True, True])
    assert msgspec.msgpack.decode(sent, type=RouterRecord) == RouterRecord("id", "host", "host:1")


async def test_failing_handler_does_not_disconnect_its_router(routers):
    first, second, _ = (each.peers for each in routers)
    first.serve(REPEAT, lambda count: b"")
    second.serve(REPEAT, lambda count: bytes(1 // count))

    assert second.own_record in (await first.gather(REPEAT, 0, timeout_s=20)).missing
    assert second.own_record in (await first.gather(REPEAT, 1, timeout_s=20)).responses


async def test_notice_reaches_every_other_router(routers):
    heard = []
    for index, each in enumerate(routers):
        each.peers.listen(GREETING, lambda sender, text, index=index: heard.append((index, sender, text)))
    sender = routers[0].peers

    sender.publish(GREETING, "hello")

    await until(lambda: len(heard) == 2)
    assert sorted(heard) == [(1, sender.own_record.identity, "hello"), (2, sender.own_record.identity, "hello")]


@pytest.mark.long
@pytest.mark.parametrize(("end", "states"), [("terminate", []), ("kill", [RouterState.DOWN])])
async def test_only_a_router_that_failed_stays_listed(node, routers, end, states):
    command = ["-m", "holdfast_router", "--formation", str(node.root / "formation.json"), "--listen", "127.0.0.1:0"]
    process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)

    def listed(router):
        return [each.state for each in router.peers.others() if each.address == address]

    try:
        address = json.loads(await process.stdout.readline())["address"]
        await until(lambda: listed(routers[0]) == [RouterState.UP])
    finally:
        getattr(process, end)()
        await process.communicate()
    await until(lambda: listed(routers[0]) == states)

    routers.append(await node.router())
    await until(routers[-1].peers.others)
    assert listed(routers[-1]) == states


async def test_failed_router_does_not_reappear_when_its_replacement_is_shut_down(node, routers):
    observer, failing, replacement = routers

    def listed():
        return [each.state for each in observer.peers.others() if each.address == "127.0.0.1:1"]

    failing.peers.announce_address("127.0.0.1:1")
    await until(lambda: listed() == [RouterState.UP])
    failing.peers.close = lambda: None
    await routers.pop(1).close()
    await until(lambda: listed() == [RouterState.DOWN])
    replacement.peers.announce_address("127.0.0.1:1")
    await until(lambda: listed() == [RouterState.UP])
    await routers.pop().close()
    await until(lambda: RouterState.UP not in listed())
    assert listed() == []
