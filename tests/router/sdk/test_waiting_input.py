"""Tests the messages of an SDK connection that arrive while its tenant has no turn."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection, pack
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.turns import SMALL_BYTES, SOLE_TURN_COST, WAITING_BYTES_MAX, Lane, loop_turns
from tests.support.polling import until

OWNER = "192.0.2.1"


def connect_without_turn():
    """Return a caller, and the list that receives the ids of its handled requests."""
    handled = []
    caller = ClientConnection(Connection(lambda *message: handled.append(message[3]), Mock()))
    caller.connection.connection_made(Mock(is_closing=lambda: False))
    caller.take_turns(OWNER)
    loop_turns().charge(OWNER, SOLE_TURN_COST)
    return caller, handled


def ping(request_id, size=0):
    return pack(Msg.PING, 0, request_id, bytes(size))


@pytest.mark.parametrize(("size", "is_paused"), [(SMALL_BYTES, False), (SMALL_BYTES + 1, True)])
async def test_single_waiting_message_pauses_reading_only_if_it_is_large(size, is_paused):
    caller, handled = connect_without_turn()
    caller.connection.data_received(ping(1, size - len(ping(1))))
    assert (handled, caller.paused) == ([], is_paused)
    await until(lambda: handled == [1] and not caller.paused, 30)


@pytest.mark.parametrize("first_bytes", [1, len(ping(1)), len(ping(1, 5)), len(ping(1, 5)) + 1])
@pytest.mark.parametrize("size", [0, SMALL_BYTES])
async def test_second_read_pauses_reading_and_keeps_the_order(first_bytes, size):
    caller, handled = connect_without_turn()
    data = ping(1, 5) + ping(2, size) + ping(3)
    caller.connection.data_received(data[:first_bytes])
    caller.connection.data_received(data[first_bytes:])
    assert (handled, caller.paused) == ([], True)
    await until(lambda: not caller.paused, 30)
    assert handled == [1, 2, 3]


async def test_second_read_without_room_to_wait_closes_the_connection():
    caller, _ = connect_without_turn()
    loop_turns().defer("another", 1, int, size=WAITING_BYTES_MAX)
    caller.connection.data_received(ping(1))
    caller.connection.data_received(ping(2, SMALL_BYTES))
    caller.connection.transport.close.assert_called_once()


async def test_waiting_message_is_handled_once_if_the_client_closes():
    caller, handled = connect_without_turn()
    caller.connection.data_received(ping(1))
    caller.connection.eof_received()
    assert handled == [1]
    await loop_turns().wait(OWNER, 1, Lane.PRIORITY)
    assert handled == [1]
