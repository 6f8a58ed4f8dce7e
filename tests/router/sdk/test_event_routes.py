"""Tests that events are sent to the connection that their client currently uses."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from holdfast_common.protocol.frames import Answers, Event, EventKind, Status, encode
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.dispatch.records import PendingBatch
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.sdk.routes import PRUNE_EVERY_S, Routes

GROUP, TENANT, CLIENT = 1, 7, 3
ANSWERS = encode(Answers(bytes([Status.OK]), [1], [0], {}))
EVENTS = [Event(TENANT, CLIENT, EventKind.GRANTED, 1, 1, "a", 2, 0, 1, 0)]


class Wire:
    """A fake connection that records the kinds of the messages sent to it."""

    def __init__(self) -> None:
        self.closed = self.paused = False
        self.sent: list[int] = []

    def send(self, kind: int, group: int, request: int, body: bytes) -> None:
        self.sent.append(kind)


def caller(wire: Wire) -> ClientConnection:
    made = ClientConnection(cast(Connection, wire))
    made.principal = Principal(TENANT, "", KeyRole.ADMIN)
    return made


async def test_late_response_on_replaced_connection_does_not_reroute_events() -> None:
    loop = asyncio.get_running_loop()
    routes = Routes(lambda caller, groups: None, loop.call_later)
    wires = [Wire(), Wire()]
    left, present = map(caller, wires)
    batch = PendingBatch(left, 1, Msg.OPS, b"", 0.0, CLIENT)
    for each in (left, present, left):
        routes.update(GROUP, batch, each, ANSWERS)
    routes.send_events(GROUP, EVENTS)
    assert [wire.sent for wire in wires] == [[], [Msg.EVENTS]]
    routes.drop_caller(present)
    routes.update(GROUP, batch, left, ANSWERS)
    routes.send_events(GROUP, EVENTS)
    assert wires[0].sent == [Msg.EVENTS], "the old connection is used once the new one has closed"


@pytest.mark.parametrize("count", [1, 2, 256, 257])
@pytest.mark.parametrize("status", [Status.OK, Status.UNREGISTERED])
async def test_only_a_registered_client_gets_a_route(status: Status, count: int) -> None:
    routes, wire = Routes(lambda caller, groups: None, asyncio.get_running_loop().call_later), Wire()
    answers = encode(Answers(bytes([status] * count), [0] * count, [0] * count, {}))
    routes.update(GROUP, PendingBatch(None, 1, Msg.OPS, b"", 0.0, CLIENT), caller(wire), answers)
    routes.send_events(GROUP, EVENTS)
    assert bool(wire.sent) == (status == Status.OK)


async def test_unregistered_client_gets_no_route_from_a_batch_that_begins_with_a_public_read() -> None:
    routes, wire = Routes(lambda caller, groups: None, asyncio.get_running_loop().call_later), Wire()
    answers = encode(Answers(bytes([Status.OK, Status.UNREGISTERED]), [0, 0], [0, 0], {}))
    routes.update(GROUP, PendingBatch(None, 1, Msg.READ, b"", 0.0, CLIENT), caller(wire), answers)
    routes.send_events(GROUP, EVENTS)
    assert not wire.sent


class Traffic:
    """One connection on which clients get responses at given times. Notices of missed events are sent on demand."""

    def __init__(self) -> None:
        self.wire, self.timers, self.noticed = Wire(), [], []
        self.caller = caller(self.wire)
        self.routes = Routes(lambda _, groups: self.noticed.extend(groups), lambda _, call: self.timers.append(call))

    def respond(self, group: int, client: int, at: float) -> None:
        batch = PendingBatch(self.caller, 1, Msg.OPS, b"", 0.0, client, arrived=at)
        self.routes.update(group, batch, self.caller, ANSWERS)

    def reaches(self, group: int, client: int) -> bool:
        self.wire.sent.clear()
        self.routes.send_events(group, [Event(TENANT, client, EventKind.GRANTED, 1, 1, "a", 2, 0, 1, 0)])
        return bool(self.wire.sent)

    def notices(self) -> set[int]:
        self.noticed.clear()
        while self.timers:
            self.timers.pop()()
        return set(self.noticed)


def test_routes_of_replaced_client_numbers_do_not_accumulate() -> None:
    traffic, pause_s, numbers = Traffic(), 31.0, range(1, 1000)
    traffic.respond(GROUP + 1, CLIENT, 0.0)
    for number in numbers:
        traffic.respond(GROUP, number, number * pause_s)
        assert traffic.reaches(GROUP, number)
    assert sum(traffic.reaches(GROUP, number) for number in numbers) <= PRUNE_EVERY_S / pause_s + 1
    assert traffic.reaches(GROUP + 1, CLIENT), "a group's only number keeps its route, however old it is"
    assert traffic.notices() == {GROUP}


def test_clients_that_share_a_connection_are_notified_of_an_eviction_and_restore_their_routes() -> None:
    traffic, numbers = Traffic(), range(1, 100)
    for number in numbers:
        traffic.respond(GROUP, number, 0.0)
    assert traffic.notices() == set()
    traffic.respond(GROUP, 100, PRUNE_EVERY_S)
    assert traffic.notices() == {GROUP}
    for number in numbers:
        traffic.respond(GROUP, number, PRUNE_EVERY_S + 1)
    assert all(traffic.reaches(GROUP, number) for number in (*numbers, 100))
    assert traffic.notices() == set()
