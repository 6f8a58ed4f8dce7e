"""Tests the queue, the send window and the leader tracking of one group, using explicit times instead of a clock."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast._util.extensions import is_extension
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import Answers, Kind, Status, decode_raw_list, encode
from holdfast.protocol.limits import BATCHES_PER_GROUP_REQUEST_MAX, GROUP_REQUEST_BYTES_MAX
from holdfast.protocol.messages import GroupRole, Msg, Refusal, decode_group_request_body
from holdfast_router.dispatch.group import FLOOR, PROBE_S_MIN, PUT_OFF_ROWS, SILENT_S, GroupDispatch
from holdfast_router.dispatch.groups import Groups
from holdfast_router.dispatch.pacing import DELAY_S_MAX
from holdfast_router.dispatch.queues import (
    COLLECT_S_MAX,
    LIMIT_MAX,
    LIMIT_MIN,
    MARGIN,
    NEAR_S,
    QUEUE_BYTES_MAX,
    REQUESTS_IN_FLIGHT_MAX,
    SMALL,
    WAIT_S_MAX,
)
from holdfast_router.dispatch.records import GroupRequest, PendingBatch

ANSWER = encode(Answers(b"\x00", [1], [0], {}))


def batch(
    request: int = 1,
    *,
    deadline: float = 10.0,
    size: int = 10,
    kind: int = int(Msg.OPS),
    tenant: int = 1,
    operations: int = 1,
    priority: bool = False,
    arrived: float = 0.0,
) -> PendingBatch:
    body = encode(bytes(max(size - 3, 0)))
    return PendingBatch(
        "sdk", request, kind, body, deadline,
        operations=operations, tenant=tenant, priority=priority, arrived=arrived,
    )  # fmt: skip


def led(node: int = 1, term: int = 1) -> GroupDispatch:
    dispatch = GroupDispatch(7)
    dispatch.role(node, GroupRole(7, term, node, True))
    return dispatch


def sent(dispatch: GroupDispatch, now: float = 0.0) -> list[GroupRequest]:
    dispatch.turn(now)
    group_requests, dispatch.group_requests = dispatch.group_requests, []
    return group_requests


def count_of(group_request: GroupRequest) -> int:
    return len(decode_raw_list(decode_group_request_body(group_request.body).batches))


def answer(dispatch: GroupDispatch, group_request: GroupRequest, now: float = 0.0) -> None:
    dispatch.answered(group_request.request, encode([msgspec.Raw(ANSWER)] * count_of(group_request)), now)


def outcomes(dispatch: GroupDispatch) -> list[tuple[int, int | None]]:
    taken, dispatch.outcomes = dispatch.outcomes, []
    return [(out.batch.request, out.refusal.code if out.refusal else None) for out in taken]


def test_single_batch_is_sent_immediately_and_response_is_passed_through() -> None:
    dispatch = led()
    dispatch.submit(batch())
    (group_request,) = sent(dispatch)
    assert (group_request.node, count_of(group_request)) == (1, 1)
    answer(dispatch, group_request)
    assert dispatch.outcomes[0].answers == ANSWER


def test_batches_arriving_while_window_is_full_are_sent_together() -> None:
    dispatch = led()
    group_requests = []
    for request in range(REQUESTS_IN_FLIGHT_MAX + 20):
        dispatch.submit(batch(request))
        group_requests += sent(dispatch)
    assert len(group_requests) == REQUESTS_IN_FLIGHT_MAX
    answer(dispatch, group_requests[0], 2 * NEAR_S)
    (gathered,) = sent(dispatch, 2 * NEAR_S)
    assert count_of(gathered) == 20


def test_group_request_respects_batch_and_byte_limits() -> None:
    dispatch = led()
    for request in range(BATCHES_PER_GROUP_REQUEST_MAX + 1):
        dispatch.submit(batch(request))
    assert [count_of(group_request) for group_request in sent(dispatch)] == [BATCHES_PER_GROUP_REQUEST_MAX, 1]
    dispatch = led()
    for request in range(3):
        dispatch.submit(batch(request, size=GROUP_REQUEST_BYTES_MAX // 2 + 1))
    assert all(
        len(decode_group_request_body(group_request.body).batches) <= GROUP_REQUEST_BYTES_MAX
        for group_request in sent(dispatch)
    )


def test_reads_and_writes_have_separate_windows() -> None:
    dispatch = led()
    for request in range(20):
        dispatch.submit(batch(request))
        sent(dispatch)
    dispatch.submit(batch(99, kind=int(Msg.READ)))
    assert [group_request.kind for group_request in sent(dispatch)] == [Msg.READ]


def test_expired_batch_is_rejected_if_unsent_but_has_an_unknown_outcome_if_sent() -> None:
    dispatch = GroupDispatch(7)
    dispatch.submit(batch(1, deadline=1.0))
    sent(dispatch)
    dispatch.expire(1.0)
    assert outcomes(dispatch) == [(1, Code.UNAVAILABLE)]
    dispatch = led()
    dispatch.submit(batch(2, deadline=1.0))
    sent(dispatch)
    dispatch.expire(0.999)
    assert outcomes(dispatch) == []
    dispatch.expire(1.0)
    assert outcomes(dispatch) == [(2, Code.OUTCOME_UNKNOWN)]


def test_group_request_carries_time_left_of_each_batch() -> None:
    dispatch = led()
    dispatch.submit(batch(1, deadline=0.5))
    dispatch.submit(batch(2, deadline=10.0))
    dispatch.submit(batch(3, deadline=0.5, priority=True))
    (group_request,) = sent(dispatch, 0.2)
    assert decode_group_request_body(group_request.body).time_left_ms == [0, 300, 9800]
    assert requests_of(group_request, dispatch) == [3, 1, 2]


def test_batch_dropped_by_the_leader_is_rejected_unless_an_earlier_copy_may_still_be_applied() -> None:
    dispatch = led()
    dispatch.submit(batch(1))
    sent(dispatch)
    dispatch.disconnected(1)
    dispatch.role(2, GroupRole(7, 2, 2, True))
    dispatch.submit(batch(2))
    dispatch.submit(batch(3))
    (group_request,) = sent(dispatch)
    dispatch.answered(group_request.request, encode([None, None, msgspec.Raw(ANSWER)]), 0.0)
    assert outcomes(dispatch) == [(1, Code.OUTCOME_UNKNOWN), (2, Code.OVERLOADED), (3, None)]


def test_batch_requeued_after_disconnect_has_unknown_outcome_at_deadline() -> None:
    dispatch = led()
    dispatch.submit(batch(1, deadline=1.0))
    sent(dispatch)
    dispatch.disconnected(1)
    dispatch.expire(1.0)
    assert outcomes(dispatch) == [(1, Code.OUTCOME_UNKNOWN)]


def test_requests_to_lost_leader_are_resent_to_next_leader_in_order() -> None:
    dispatch = led(1, term=1)
    for request in range(3):
        dispatch.submit(batch(request))
        sent(dispatch)
    dispatch.disconnected(1)
    assert sent(dispatch) == []
    dispatch.role(2, GroupRole(7, 2, 2, True))
    (group_request,) = sent(dispatch)
    assert group_request.node == 2
    answer(dispatch, group_request)
    assert outcomes(dispatch) == [(0, None), (1, None), (2, None)]


def test_pending_batches_go_to_the_new_leader_and_a_late_response_from_the_old_one_is_ignored() -> None:
    dispatch = led(1, term=1)
    dispatch.submit(batch())
    (old,) = sent(dispatch)
    dispatch.role(2, GroupRole(7, 2, 2, True))
    (new,) = sent(dispatch)
    answer(dispatch, old)
    assert outcomes(dispatch) == []
    answer(dispatch, new)
    assert outcomes(dispatch) == [(1, None)]


def test_leader_with_older_term_is_ignored() -> None:
    dispatch = led(2, term=5)
    dispatch.role(1, GroupRole(7, 4, 1, True))
    assert dispatch.leader == 2


def test_report_that_a_node_is_leader_is_ignored_if_it_comes_from_another_node() -> None:
    dispatch = GroupDispatch(7)
    dispatch.role(3, GroupRole(7, 1, 2, True))
    assert dispatch.leader == 0


def test_batch_refused_by_a_non_leader_follows_the_leader_hint_or_is_retried_after_a_delay() -> None:
    dispatch = led(1)
    dispatch.submit(batch())
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 3), 0.0)
    (group_request,) = sent(dispatch)
    assert group_request.node == 3
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 0), 0.0)
    assert sent(dispatch) == []
    dispatch.role(2, GroupRole(7, 9, 2, True))
    assert sent(dispatch) == []
    (group_request,) = sent(dispatch, 0.1)
    assert group_request.node == 2
    assert outcomes(dispatch) == []


def test_retry_after_of_overloaded_node_is_honored() -> None:
    dispatch = led()
    dispatch.submit(batch())
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.OVERLOADED, "", 100), 1.0)
    assert sent(dispatch, 1.09) == []
    assert len(sent(dispatch, 1.11)) == 1


def test_permanent_error_is_passed_to_caller() -> None:
    dispatch = led()
    dispatch.submit(batch())
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.TOO_LARGE, "too large"), 0.0)
    assert outcomes(dispatch) == [(1, Code.TOO_LARGE)]


@pytest.mark.parametrize("body", [b"", b"\xc1", encode([]), encode([1, 2, 3])])
def test_malformed_response_fails_batch_with_bad_message(body: bytes) -> None:
    dispatch = led()
    dispatch.submit(batch())
    (group_request,) = sent(dispatch)
    dispatch.answered(group_request.request, body, 0.0)
    assert outcomes(dispatch) == [(1, Code.BAD_MESSAGE)]


def test_tenant_that_fills_half_of_the_queue_is_rejected_while_others_find_room() -> None:
    dispatch = GroupDispatch(7)
    for request in range(QUEUE_BYTES_MAX >> 21):
        dispatch.submit(batch(request, size=1 << 20))
    dispatch.submit(batch(999))
    (out,) = dispatch.outcomes
    assert out.refusal is not None
    assert (out.refusal.code, out.refusal.retry_after_ms > 0) == (Code.OVERLOADED, True)
    dispatch.outcomes.clear()
    dispatch.submit(batch(1000, size=QUEUE_BYTES_MAX // 4, tenant=2))
    assert outcomes(dispatch) == []


def test_batches_of_disconnected_caller_are_not_sent_or_answered() -> None:
    dispatch = led()
    dispatch.submit(batch(1))
    (group_request,) = sent(dispatch)
    dispatch.submit(batch(2))
    dispatch.drop_caller("sdk")
    assert sent(dispatch) == []
    answer(dispatch, group_request)
    assert outcomes(dispatch) == []
    assert not dispatch.busy


def waiting_in(dispatch: GroupDispatch) -> int:
    return dispatch.send_queues[Msg.OPS].operations


class Untouched(PendingBatch):
    """A batch that counts every access to its attributes."""

    touched = 0

    def __getattribute__(self, name: str) -> object:
        Untouched.touched += 1
        return super().__getattribute__(name)


@pytest.mark.skipif(is_extension(PendingBatch.__module__), reason="a compiled class cannot be subclassed")
def test_dropping_caller_does_not_touch_batches_of_other_callers() -> None:
    dispatch = led()
    for request in range(1000):
        each = batch(request, tenant=request % 10)
        dispatch.submit(Untouched("another", request, each.kind, each.body, each.deadline, tenant=each.tenant))
        if request % 100 == 0:
            dispatch.submit(batch(request, tenant=11))
            sent(dispatch)
    waiting = waiting_in(dispatch)
    Untouched.touched = 0
    dispatch.drop_caller("sdk")
    assert Untouched.touched == 0
    assert 0 < waiting - waiting_in(dispatch) <= 10
    assert list(dispatch.unanswered) == ["another"]


def test_rejected_batch_has_an_unknown_outcome_if_an_earlier_copy_is_unconfirmed() -> None:
    dispatch = led(1)
    dispatch.submit(batch())
    sent(dispatch)
    dispatch.disconnected(1)
    dispatch.role(2, GroupRole(7, 2, 2, True))
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.BAD_MESSAGE, "no"), 0.0)
    assert outcomes(dispatch) == [(1, Code.OUTCOME_UNKNOWN)]


def test_batch_has_an_unknown_outcome_at_its_deadline_if_any_copy_had_one() -> None:
    dispatch = led(1)
    dispatch.submit(batch(deadline=1.0))
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.OUTCOME_UNKNOWN, "changed its leader", 0, 2), 0.0)
    dispatch.expire(1.0)
    assert outcomes(dispatch) == [(1, Code.OUTCOME_UNKNOWN)]


def test_resent_batches_keep_their_order() -> None:
    dispatch = GroupDispatch(7)
    for request in range(5):
        dispatch.submit(batch(request))
    dispatch.role(1, GroupRole(7, 1, 1, True))
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 2), 0.0)
    (group_request,) = sent(dispatch)
    answer(dispatch, group_request)
    assert outcomes(dispatch) == [(request, None) for request in range(5)]


def test_batches_are_resent_to_same_leader_after_reconnect() -> None:
    dispatch = led(1, term=1)
    dispatch.submit(batch())
    sent(dispatch)
    dispatch.disconnected(1)
    dispatch.role(1, GroupRole(7, 1, 1, True))
    (group_request,) = sent(dispatch)
    answer(dispatch, group_request)
    assert outcomes(dispatch) == [(1, None)]


def test_malformed_response_means_an_unknown_outcome_if_an_earlier_copy_is_unconfirmed() -> None:
    dispatch = led(1)
    dispatch.submit(batch())
    sent(dispatch)
    dispatch.disconnected(1)
    dispatch.role(2, GroupRole(7, 2, 2, True))
    (group_request,) = sent(dispatch)
    dispatch.answered(group_request.request, encode([]), 0.0)
    assert outcomes(dispatch) == [(1, Code.OUTCOME_UNKNOWN)]


def test_batch_is_rejected_at_its_deadline_if_every_copy_was_rejected_or_never_sent() -> None:
    dispatch = led(1)
    dispatch.submit(batch(deadline=1.0))
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 2), 0.0)
    (group_request,) = sent(dispatch)
    assert group_request.node == 2
    dispatch.unsent(group_request)
    dispatch.expire(1.0)
    assert outcomes(dispatch) == [(1, Code.UNAVAILABLE)]
    assert not dispatch.busy


def test_group_request_respects_operation_limit() -> None:
    dispatch = led()
    dispatch.send_queues[Msg.OPS].limit.limit = LIMIT_MAX
    for request in range(20):
        found = batch(request)
        found.operations = 2048
        dispatch.submit(found)
    group_requests = sent(dispatch)
    assert [count_of(group_request) for group_request in group_requests] == [8, 8, 4]


def test_expired_batches_free_queue_space_even_behind_other_batches() -> None:
    dispatch = GroupDispatch(7)
    dispatch.submit(batch(1, deadline=60.0))
    for request in range(2, 34):
        dispatch.submit(batch(request, deadline=1.0, size=QUEUE_BYTES_MAX // 64 - 10))
    assert outcomes(dispatch) == []
    dispatch.expire(1.0)
    assert len(outcomes(dispatch)) == 32
    dispatch.submit(batch(100, size=QUEUE_BYTES_MAX // 2 - 100))
    assert outcomes(dispatch) == []


# Many tenants.


def requests_of(group_request: GroupRequest, dispatch: GroupDispatch) -> list[int]:
    """Return the request ids of the batches in a group request, in order."""
    return [each.request for each in dispatch._in_flight[group_request.request].batches]


def filled(dispatch: GroupDispatch) -> list[GroupRequest]:
    """Fill the send window with batches of tenant 9, and return the group requests."""
    group_requests: list[GroupRequest] = []
    for request in range(900, 900 + REQUESTS_IN_FLIGHT_MAX):
        dispatch.submit(batch(request, tenant=9))
        group_requests += sent(dispatch)
    return group_requests


def test_tenants_take_turns_regardless_of_backlog() -> None:
    dispatch = led()
    group_requests = filled(dispatch)
    for request in range(100):
        dispatch.submit(batch(request, tenant=1))
    dispatch.submit(batch(100, tenant=2))
    answer(dispatch, group_requests[0], 2 * NEAR_S)
    (group_request,) = sent(dispatch, 2 * NEAR_S)
    assert requests_of(group_request, dispatch).index(100) <= 1


def test_priority_batches_go_first_without_starving_others() -> None:
    dispatch = led()
    dispatch.send_queues[Msg.OPS].limit.limit = LIMIT_MIN
    group_requests = filled(dispatch)
    for request in range(1000):
        dispatch.submit(batch(request, priority=request % 2 == 1))
    answer(dispatch, group_requests[0])
    (group_request,) = sent(dispatch)
    found = requests_of(group_request, dispatch)
    assert found[0] == 1
    priority = sum(request % 2 for request in found)
    assert 0.7 < priority / len(found) < 0.8


def test_batches_keep_order_within_tenant_and_priority_class() -> None:
    dispatch = led()
    group_requests = filled(dispatch)
    for request in range(50):
        dispatch.submit(batch(request, priority=request % 3 == 0, tenant=request % 2, operations=1 + request % 7))
    answer(dispatch, group_requests[0])
    (group_request,) = sent(dispatch)
    for tenant in (0, 1):
        for priority in (True, False):
            mine = [n for n in requests_of(group_request, dispatch) if n % 2 == tenant and (n % 3 == 0) == priority]
            assert mine == sorted(mine)
            assert len(mine) > 5


# Overload.


def busy(rate: int = 1000) -> GroupDispatch:
    """Return a dispatch with a full send window and a measured throughput of ``rate`` operations per second."""
    dispatch = led()
    filled(dispatch)
    dispatch.send_queues[Msg.OPS].limit.rate = rate
    return dispatch


def test_batch_that_would_miss_deadline_is_rejected_immediately_with_retry_after() -> None:
    dispatch = busy()
    for request in range(4):
        dispatch.submit(batch(request, operations=20))
    assert outcomes(dispatch) == []
    dispatch.submit(batch(10, deadline=0.08, operations=20))
    (out,) = dispatch.outcomes
    assert out.refusal is not None
    assert out.refusal.code == Code.OVERLOADED
    lacks_ms = 80 - (80 - 5) / MARGIN
    assert lacks_ms <= out.refusal.retry_after_ms < lacks_ms + 10


def test_queue_length_is_limited_by_maximum_wait() -> None:
    rate, size = 1000, 10
    dispatch = busy(rate)
    longest = int(WAIT_S_MAX * rate)
    for request in range(100):
        dispatch.submit(batch(request, operations=size, deadline=60.0))
    assert longest < dispatch.send_queues[Msg.OPS].operations <= longest + 2 * size
    retry_ms = [out.refusal.retry_after_ms for out in dispatch.outcomes if out.refusal is not None]
    assert len(retry_ms) > 70
    assert all(500 * WAIT_S_MAX <= each <= 600 * WAIT_S_MAX for each in retry_ms)


def test_batch_that_expires_while_queued_for_a_live_leader_is_rejected_as_overloaded() -> None:
    dispatch = led()
    filled(dispatch)
    dispatch.submit(batch(1, deadline=1.0))
    dispatch.expire(1.0)
    assert (1, Code.OVERLOADED) in outcomes(dispatch)


def test_backlog_of_other_tenant_does_not_cause_rejection() -> None:
    dispatch = busy()
    for request in range(5):
        dispatch.submit(batch(request, operations=20))
    dispatch.submit(batch(100, deadline=0.1, tenant=2))
    assert outcomes(dispatch) == []


def test_priority_batches_are_never_rejected_for_load() -> None:
    dispatch = busy()
    for request in range(100):
        dispatch.submit(batch(request, operations=50, priority=True, deadline=0.1))
    assert outcomes(dispatch) == []


def test_batch_is_never_rejected_when_queue_is_empty() -> None:
    dispatch = led()
    limit = dispatch.send_queues[Msg.OPS].limit
    limit.rate, limit.round_trip_s = 1.0, 10.0
    dispatch.submit(batch(1, deadline=0.1))
    assert len(sent(dispatch)) == 1


# Breaker and budget.


def test_unresponsive_group_rejects_batches_until_probe_succeeds() -> None:
    dispatch = GroupDispatch(7)
    dispatch.submit(batch(1, deadline=60.0))
    dispatch.expire(SILENT_S)
    dispatch.submit(batch(2, arrived=SILENT_S))
    (out,) = dispatch.outcomes
    assert out.refusal is not None
    assert (out.refusal.code, out.refusal.retry_after_ms) == (Code.UNAVAILABLE, int(1000 * PROBE_S_MIN))
    dispatch.outcomes.clear()
    dispatch.submit(batch(3, arrived=SILENT_S, priority=True))
    dispatch.submit(batch(4, arrived=SILENT_S + PROBE_S_MIN))
    assert outcomes(dispatch) == []
    dispatch.role(1, GroupRole(7, 1, 1, True))
    for group_request in sent(dispatch, SILENT_S + 1):
        answer(dispatch, group_request, SILENT_S + 1)
    assert {request for request, code in outcomes(dispatch) if code is None} == {1, 3, 4}
    dispatch.submit(batch(5, arrived=SILENT_S + 1))
    assert outcomes(dispatch) == []


def test_node_that_denies_leadership_is_probed_with_one_batch() -> None:
    dispatch = led()
    for request in range(5):
        dispatch.submit(batch(request))
    (group_request,) = sent(dispatch)
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 0), 0.0)
    (group_request,) = sent(dispatch, 1.0)
    assert requests_of(group_request, dispatch) == [0]
    assert sent(dispatch, 2.0) == []
    answer(dispatch, group_request, 2.0)
    (group_request,) = sent(dispatch, 2.0)
    assert requests_of(group_request, dispatch) == [1, 2, 3, 4]


def test_batches_beyond_resend_budget_fail_instead_of_being_resent() -> None:
    dispatch = led(1)
    dispatch.submit(batch(1, deadline=1e9))
    node = 1
    for _ in range(FLOOR):
        (group_request,) = sent(dispatch)
        node = 3 - node
        dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, node), 0.0)
    assert outcomes(dispatch) == []
    dispatch.submit(batch(2, deadline=1e9))
    (group_request,) = sent(dispatch)
    assert requests_of(group_request, dispatch) == [1, 2]
    dispatch.refused(group_request.request, Refusal(Code.NOT_LEADER, "", 0, 3), 0.0)
    assert outcomes(dispatch) == [(1, Code.UNAVAILABLE), (2, Code.UNAVAILABLE)]
    dispatch.submit(batch(3, deadline=1e9))
    sent(dispatch)
    dispatch.disconnected(3)
    assert outcomes(dispatch) == [(3, Code.OUTCOME_UNKNOWN)]
    assert not dispatch.busy


# All invariants together.


@given(st.data())
def test_every_batch_completes_once_and_no_copy_of_a_rejected_batch_can_still_be_applied(data: st.DataObject) -> None:
    dispatch = GroupDispatch(7)
    living: dict[int, int] = {}
    ended: dict[int, int | None] = {}
    group_requests: dict[int, list[int]] = {}
    now, asked, term = 0.0, 0, 0
    steps = st.sampled_from(["ask", "ask", "turn", "turn", "answer", "refuse", "lead", "break", "unsent", "wait"])
    for step in data.draw(st.lists(steps, max_size=60)):
        now += 0.01
        if step == "ask":
            asked += 1
            dispatch.submit(
                batch(asked, deadline=now + 0.3, arrived=now, tenant=asked % 3, operations=asked % 5 * 300 + 1)
            )
        elif step == "lead":
            term += 1
            node = data.draw(st.integers(1, 3))
            dispatch.role(node, GroupRole(7, term, node, True))
        elif step == "break":
            dispatch.disconnected(data.draw(st.integers(1, 3)))
        elif step == "wait":
            dispatch.expire(now := now + 0.1)
        elif step == "turn" or step == "unsent":
            for group_request in sent(dispatch, now):
                group_requests[group_request.request] = (
                    requests_of(group_request, dispatch) if group_request.request in dispatch._in_flight else []
                )
                if step == "unsent":
                    dispatch.unsent(group_request)
                    del group_requests[group_request.request]
                else:
                    for request in group_requests[group_request.request]:
                        living[request] = living.get(request, 0) + 1
        elif group_requests:
            chosen = data.draw(st.sampled_from(sorted(group_requests)))
            carried = group_requests.pop(chosen)
            if step == "answer":
                dispatch.answered(chosen, encode([msgspec.Raw(ANSWER)] * len(carried)), now)
                continue
            code = data.draw(st.sampled_from([Code.NOT_LEADER, Code.OVERLOADED, Code.OUTCOME_UNKNOWN, Code.TOO_LARGE]))
            if chosen in dispatch._in_flight and code != Code.OUTCOME_UNKNOWN:
                for request in carried:
                    living[request] -= 1
            dispatch.refused(chosen, Refusal(code, "", 1, data.draw(st.integers(0, 3))), now)
        for request, refused in outcomes(dispatch):
            assert request not in ended
            ended[request] = refused
            if refused not in (None, Code.OUTCOME_UNKNOWN):
                assert not living.get(request)
    dispatch.expire(now + 1.0)
    assert len(outcomes(dispatch)) + len(ended) == asked


def burst(dispatch: GroupDispatch, now: float, count: int = 100) -> list[int | None]:
    """Submit ``count`` batches of one tenant at once, and return the codes of the immediate rejections."""
    dispatch.outcomes.clear()
    for request in range(count):
        dispatch.submit(batch(1000 + request, arrived=now, deadline=now + 10.0))
    return [code for _, code in outcomes(dispatch)]


def test_stall_under_light_load_does_not_cause_a_later_burst_to_be_rejected() -> None:
    dispatch, group_requests = led(), []
    for request in range(REQUESTS_IN_FLIGHT_MAX + 1):
        dispatch.submit(batch(request))
        group_requests += sent(dispatch)
    assert len(group_requests) == REQUESTS_IN_FLIGHT_MAX, "one batch is still queued"
    for group_request in group_requests:
        answer(dispatch, group_request, now=1.0)
    (last,) = sent(dispatch, now=1.0)
    dispatch.submit(batch(99, arrived=1.0, deadline=11.0))
    assert burst(dispatch, 1.0) == []
    answer(dispatch, last, now=1.002)


def test_throughput_estimate_is_reset_when_queue_drains() -> None:
    dispatch = led()
    for request in range(LIMIT_MAX):
        dispatch.submit(batch(request, deadline=6.0))
    group_requests = sent(dispatch)
    for group_request in group_requests:
        answer(dispatch, group_request, now=5.0)
    assert burst(dispatch, 5.0, 1) == [Code.OVERLOADED], "the group was slow and has a large backlog"
    dispatch.expire(6.0)
    assert not dispatch.busy
    assert burst(dispatch, 6.0, 2_000) == []


def test_scanned_rows_are_charged_even_after_caller_disconnects() -> None:
    looks = bytes([Kind.LIST, Kind.CHECK, Kind.HOLDS])
    listing = encode(Answers(bytes([Status.OK, Status.OK, Status.AGAIN]), [4096, 77, 0], [0] * 3, {}))
    dispatch = led()
    for tenant in (1, 2, 3):
        read = batch(tenant, kind=int(Msg.READ), tenant=tenant, deadline=float(tenant))
        read.looks = looks if tenant < 3 else b""
        dispatch.submit(read)
    (group_request,) = sent(dispatch)
    dispatch.expire(1.5)
    dispatch.drop_caller("sdk")
    dispatch.answered(group_request.request, encode([msgspec.Raw(listing)] * 3), 2.0)
    assert dispatch.looked == {1: 4096 + PUT_OFF_ROWS, 2: 4096 + PUT_OFF_ROWS}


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
        pytest.param(2 * NEAR_S, 1, Msg.OPS, 0.0, id="distant group"),
        pytest.param(0.001, SMALL, Msg.OPS, 0.0, id="large request"),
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
    made.interval_s = interval_s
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
        assert dispatch.is_delaying
        assert dispatch.pacer.send_by == pytest.approx(10 + delay_s)
    assert [count_of(request) for request in sent(dispatch, dispatch.pacer.send_by)] == [3]
    assert not dispatch.is_delaying


@pytest.mark.parametrize(
    "urgent",
    [
        pytest.param({"interval_s": 0.0}, id="keepalive"),
        pytest.param({"interval_s": 0.01}, id="caller limited by the round trip"),
        pytest.param({"interval_s": 1.0, "time_left_s": 0.01}, id="short deadline"),
        pytest.param({"interval_s": 1.0, "operations": SMALL}, id="large batch"),
    ],
)
def test_write_that_must_not_wait_ends_the_delay_of_the_queue(urgent) -> None:
    dispatch = loaded()
    dispatch.submit(write(10.0, 1.0))
    assert sent(dispatch, 10.0) == []
    dispatch.submit(write(10.001, **urgent))
    assert [count_of(request) for request in sent(dispatch, 10.001)] == [2]


@pytest.mark.parametrize(("every_s", "round_trip_s"), [(0.01, 0.02), (0.001, 0.001)], ids=["few writes", "no queueing"])
def test_group_that_is_not_busy_delays_nothing(every_s, round_trip_s) -> None:
    dispatch = loaded(every_s, round_trip_s)
    dispatch.submit(write(10.0, 1.0))
    assert len(sent(dispatch, 10.0)) == 1


def test_group_with_recent_hand_off_delays_nothing() -> None:
    dispatch = loaded()
    dispatch.pacer.contended(9.5)
    dispatch.submit(write(10.0, 1.0))
    assert len(sent(dispatch, 10.0)) == 1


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
