"""The order in which the agent writes and reads a real socket to end quiet grants, on both event loops."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import Mock

import pytest
import uvloop

from holdfast._transport.agent.blocking import AgentConnection
from holdfast_agent.callers import PeerCredentials
from holdfast_agent.connection import DEFERRED_BYTES_MAX, ProcessConnection
from holdfast_common.protocol.agent import AgentMsg, Lost
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.stream import HEADER_BYTES, pack

QUIET_RELEASE = pack(AgentMsg.QUIET_RELEASE, 0, 0, b"body")
ATTEND = pack(AgentMsg.ATTEND, 0, 0, b"")
both_loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


async def unread_connection():
    """Return a connection whose transport does not read, and the process's end of it."""
    ours, theirs = socket.socketpair()
    connection = ProcessConnection(Mock(is_paused=True, is_closing=False), PeerCredentials(1, 1), Mock(), Mock())
    await asyncio.get_running_loop().connect_accepted_socket(lambda: connection.stream, ours)
    connection.stream.transport.pause_reading()
    return connection, theirs


def handled(connection):
    return [call.args[1] for call in connection.process.message.call_args_list]


@both_loops
def test_attend_is_in_the_socket_before_the_agent_reads(run):
    async def main():
        connection, theirs = await unread_connection()
        with theirs:
            seen = []
            connection.process.message.side_effect = lambda *_: seen.append(theirs.recv(100, socket.MSG_DONTWAIT))
            theirs.sendall(QUIET_RELEASE)
            await connection.send_attend(lambda: seen.append("settled"))
            connection.stream.abort()
            await asyncio.sleep(0)
        assert seen == [ATTEND, "settled"]

    run(main())


@both_loops
@pytest.mark.parametrize("is_attend", [False, True])
def test_quiet_release_is_handled_after_a_failed_write(run, is_attend):
    async def main():
        connection, theirs = await unread_connection()
        with theirs:
            theirs.sendall(QUIET_RELEASE)
        if is_attend:
            await connection.send_attend(lambda: None)
            assert handled(connection) == [AgentMsg.QUIET_RELEASE]
        else:
            connection.send(AgentMsg.LOST, 0, 0, b"")
        async with asyncio.timeout(30):
            while not connection.stream.closed:
                await asyncio.sleep(0)
        assert handled(connection) == [AgentMsg.QUIET_RELEASE]

    run(main())


@both_loops
def test_aborted_connection_is_read_to_its_end_and_accepts_no_more(run):
    async def main():
        connection, theirs = await unread_connection()
        with theirs:
            connection.stream.data_received(QUIET_RELEASE[:5])
            theirs.sendall(QUIET_RELEASE[5:] + pack(AgentMsg.ACQUIRE, 0, 1, b"") + QUIET_RELEASE)
            connection.stream.abort()
            with pytest.raises(BrokenPipeError):
                theirs.sendall(QUIET_RELEASE)
            await asyncio.sleep(0)
        assert handled(connection) == [AgentMsg.QUIET_RELEASE] * 2

    run(main())


@both_loops
@pytest.mark.parametrize("end", ["reload", "refusal", "close"])
def test_reload_defers_all_requests_but_lease_queries(run, end):
    acquire, look, release = (pack(kind, 0, kind, b"x") for kind in (AgentMsg.ACQUIRE, AgentMsg.LOOK, AgentMsg.RELEASE))

    async def main():
        connection, theirs = await unread_connection()
        with theirs:
            connection.stream.data_received(acquire + look + release + acquire[:3])
            assert handled(connection) == [AgentMsg.LOOK]
            if end == "reload":
                assert connection.save().unfinished == look + acquire + release + acquire[:3]
                connection.send(AgentMsg.HELD, 0, AgentMsg.LOOK, b"")
                assert connection.save().unfinished == acquire + release + acquire[:3]
            elif end == "refusal":
                connection._server.is_paused = False
                connection.replay_deferred()
            connection.stream.abort()
            await asyncio.sleep(0)
        return handled(connection)[1:]

    assert run(main()) == ([AgentMsg.ACQUIRE, AgentMsg.RELEASE] if end == "refusal" else [AgentMsg.RELEASE])


@pytest.mark.parametrize(("extra", "is_reading"), [(0, True), (1, False)])
async def test_agent_stops_reading_above_the_limit_on_deferred_requests(extra, is_reading):
    connection, theirs = await unread_connection()
    with theirs:
        connection.stream.data_received(pack(AgentMsg.ACQUIRE, 0, 1, bytes(DEFERRED_BYTES_MAX - HEADER_BYTES + extra)))
        assert connection.stream.transport.is_reading() is is_reading
        connection.stream.abort()
        await asyncio.sleep(0)


@pytest.mark.parametrize("message", [ATTEND, ATTEND[:4], pack(AgentMsg.LOST, 0, 1, encode(Lost("a", 1, 1, "")))])
def test_client_notices_a_message_whether_or_not_it_has_read_it(tmp_path, message):
    with socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX) as server:
        client = AgentConnection(str(tmp_path / "s"), 30, lambda lost: None)
        with server.accept()[0] as agent:
            calm = client.calm
            assert client.post(AgentMsg.QUIET_RELEASE, b"")
            agent.sendall(message)
            assert not client.post(AgentMsg.QUIET_RELEASE, b"")
            client.read_losses()
            assert client.calm != calm
        client.close()
