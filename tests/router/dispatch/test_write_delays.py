"""Tests when the dispatch of one group delays writes so that they share a request."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from holdfast_common.protocol.frames import Event, EventKind
from holdfast_common.protocol.messages import Msg
from holdfast_router.dispatch.group import GroupDispatch
from holdfast_router.dispatch.groups import Groups
from holdfast_router.dispatch.pacing import DELAY_S_MAX
from holdfast_router.dispatch.queues import (
    COLLECT_S_MAX,
    NEARBY_RTT_S_MAX,
    SMALL_REQUEST_OPERATIONS,
)
from holdfast_router.dispatch.records import PendingBatch
from tests.router.dispatch.driver import answer, batch, count_of, led, sent


def with_request_in_flight(round_trip_s: float, operations: int = 1, kind: int = int(Msg.OPS)):
    """Return a group with a measured round trip, and a request that it was sent at time 1."""
    dispatch = led()
    dispatch.submit(batch(kind=kind))
    answer(dispatch, *sent(dispatch), now=round_trip_s)
    dispatch.submit(batch(kind=kind, operations=operations))
    (request,) = sent(dispatch, 1.0)
    return dispatch, request


def test_small_writes_to_near_group_wait_for_response_and_share_one_request() -> None:
    dispatch, first = with_request_in_flight(0.001)
    for request in range(5):
        dispatch.submit(batch(request))
        assert sent(dispatch, 1.001) == []
    answer(dispatch, first, 1.002)
    assert [count_of(request) for request in sent(dispatch, 1.002)] == [5]


@pytest.mark.parametrize(
    ("round_trip_s", "operations", "kind", "later_s"),
    [
        pytest.param(2 * NEARBY_RTT_S_MAX, 1, Msg.OPS, 0.0, id="distant group"),
        pytest.param(0.001, SMALL_REQUEST_OPERATIONS, Msg.OPS, 0.0, id="large request"),
        pytest.param(0.001, 1, Msg.READ, 0.0, id="read"),
        pytest.param(0.001, 1, Msg.OPS, 1.5 * COLLECT_S_MAX, id="stuck request"),
    ],
)
def test_batch_is_sent_at_once_where_waiting_would_not_pay(round_trip_s, operations, kind, later_s) -> None:
    dispatch, _ = with_request_in_flight(round_trip_s, operations, kind)
    dispatch.submit(batch(kind=kind))
    assert len(sent(dispatch, 1.0 + later_s)) == 1


def test_lost_response_does_not_delay_writes_after_a_later_response() -> None:
    dispatch, _ = with_request_in_flight(0.001)
    for at in (2.0, 2.002, 2.004):
        dispatch.submit(batch())
        (request,) = sent(dispatch, at)
        answer(dispatch, request, at + 0.001)


def write(at: float, interval_s: float, *, operations: int = 1, time_left_s: float = 5.0) -> PendingBatch:
    made = batch(arrived=at, deadline=at + time_left_s, operations=operations)
    made.write_interval_s = interval_s
    return made


def loaded(every_s: float = 0.001, round_trip_s: float = 0.003) -> GroupDispatch:
    """Return a group with an unloaded round trip of 1 ms that has received a write every ``every_s`` until time 10."""
    dispatch = led()
    dispatch.submit(batch())
    answer(dispatch, *sent(dispatch), now=0.001)
    for left in range(200, 0, -1):
        at = 10 - left * every_s
        dispatch.submit(write(at, 0.0))
        answer(dispatch, *sent(dispatch, at), now=at + round_trip_s)
    return dispatch


@pytest.mark.parametrize(("interval_s", "delay_s"), [(0.032, 0.004), (60.0, DELAY_S_MAX)])
def test_busy_group_delays_writes_until_the_patience_of_the_first_ends(interval_s, delay_s) -> None:
    dispatch = loaded()
    for at in (10.0, 10.001, 10 + delay_s - 0.0001):
        dispatch.submit(write(at, interval_s))
        assert sent(dispatch, at) == []
        assert dispatch.delayed_until
        assert dispatch.pacer.send_by == pytest.approx(10 + delay_s)
    assert [count_of(request) for request in sent(dispatch, dispatch.pacer.send_by)] == [3]
    assert not dispatch.delayed_until


@pytest.mark.parametrize(
    "urgent",
    [
        pytest.param({"interval_s": 0.0}, id="keepalive"),
        pytest.param({"interval_s": 0.01}, id="caller limited by the round trip"),
        pytest.param({"interval_s": 1.0, "time_left_s": 0.01}, id="short deadline"),
        pytest.param({"interval_s": 1.0, "operations": SMALL_REQUEST_OPERATIONS}, id="large batch"),
    ],
)
def test_write_that_must_not_wait_ends_the_delay_of_the_queue(urgent) -> None:
    dispatch = loaded()
    dispatch.submit(write(10.0, 1.0))
    assert sent(dispatch, 10.0) == []
    dispatch.submit(write(10.001, **urgent))
    assert [count_of(request) for request in sent(dispatch, 10.001)] == [2]


def test_large_request_in_flight_does_not_end_the_next_delay() -> None:
    dispatch = loaded()
    dispatch.submit(write(10.0, 1.0, operations=SMALL_REQUEST_OPERATIONS))
    assert len(sent(dispatch, 10.0)) == 1
    dispatch.submit(write(10.001, 1.0))
    assert sent(dispatch, 10.001) == []
    assert len(sent(dispatch, dispatch.pacer.send_by)) == 1


@pytest.mark.parametrize(("every_s", "round_trip_s"), [(0.01, 0.02), (0.001, 0.001)], ids=["few writes", "no queueing"])
def test_group_that_is_not_busy_delays_nothing(every_s, round_trip_s) -> None:
    dispatch = loaded(every_s, round_trip_s)
    dispatch.submit(write(10.0, 1.0))
    assert len(sent(dispatch, 10.0)) == 1


@pytest.mark.parametrize(
    ("kind", "is_own", "at", "is_delayed"),
    [
        pytest.param(EventKind.GRANTED, True, 9.5, False, id="hand-over"),
        pytest.param(EventKind.RECALL, True, 9.5, False, id="recall"),
        pytest.param(EventKind.GRANTED, True, 8.5, True, id="old hand-over"),
        pytest.param(EventKind.GRANTED, False, 9.5, True, id="hand-over of another tenant"),
        pytest.param(EventKind.LOST, True, 9.5, True, id="expired lock"),
    ],
)
async def test_only_a_tenant_with_recent_waiters_is_not_delayed(monkeypatch, kind, is_own, at, is_delayed) -> None:
    groups, queued = Groups(lambda *_: None), write(10.0, 1.0)
    groups.start({}, lambda *_: None)
    dispatch = groups._dispatches[7] = loaded()
    with monkeypatch.context() as patched:
        patched.setattr(asyncio.get_running_loop(), "time", lambda: at)
        groups.on_contention(7, [Event(queued.tenant if is_own else 99, 1, kind, 1, 1, "a", 1, 0, 0, 0)])
    dispatch.submit(queued)
    assert len(sent(dispatch, 10.0)) == (0 if is_delayed else 1)


async def test_delayed_write_is_sent_by_its_own_timer(monkeypatch) -> None:
    timers, requests = [], []
    loop = asyncio.get_running_loop()
    groups = Groups(lambda *_: None)
    groups.start({1: SimpleNamespace(send=lambda *message: requests.append(message))}, lambda *_: None)
    groups._dispatches[7] = loaded()
    with monkeypatch.context() as patched:
        patched.setattr(loop, "time", lambda: 10.0)
        patched.setattr(loop, "call_later", lambda *timer: timers.append(timer))
        groups.submit(7, write(10.0, 1.0))
        await asyncio.sleep(0)
        assert requests == []
        delay_s, resume = min(timers, key=lambda timer: timer[0])
        assert delay_s == pytest.approx(DELAY_S_MAX)
        resume()  # A timer may fire slightly before its time.
        await asyncio.sleep(0)
    assert len(requests) == 1
