"""A router does not mistake the distance to a group for overload or for an outage."""

from __future__ import annotations

from collections import deque

import pytest

from holdfast_router.dispatch.queues import PIPELINED_REQUESTS_MAX
from tests.router.dispatch.driver import answer, batch, led, sent

STEP_S = 0.005


@pytest.mark.parametrize("operations", [1, 30])
def test_batches_neither_wait_nor_fail_soon_after_the_leader_has_moved_away(operations: int) -> None:
    dispatch, flying = led(), deque()
    for step in range(5000):
        now = step * STEP_S
        while flying and flying[0][0] <= now:
            answer(dispatch, flying.popleft()[1], now)
        dispatch.submit(batch(step, arrived=now, deadline=now + 5, operations=operations))
        requests = sent(dispatch, now)
        flying += [(now + (0.001 if now < 1 else 0.2), request) for request in requests]
        if now > 4:
            assert requests, f"a batch waits at {now} s"
            assert not any(outcome.refusal for outcome in dispatch.outcomes)
        dispatch.outcomes.clear()


def test_silent_distant_group_stalls_a_round_trip_later_and_gets_a_bounded_number_of_requests() -> None:
    dispatch, requests, stalled = led(), [], []
    dispatch.submit(batch())
    answer(dispatch, sent(dispatch)[0], 0.4)
    for step in range(100):
        now = 1 + step / 100
        dispatch.submit(batch(step, arrived=now))
        requests += sent(dispatch, now)
        dispatch.expire(now)
        stalled.append(dispatch.is_stalled)
    assert (stalled[60], stalled[70], len(requests)) == (False, True, PIPELINED_REQUESTS_MAX)
