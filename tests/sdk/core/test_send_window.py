"""The rules by which a batch may be sent while others are in flight."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from random import Random
from unittest.mock import Mock

import pytest

from holdfast.core.batch import Batch
from holdfast.core.runtime import Runtime
from holdfast.core.send_window import (
    BATCHES_PER_ROUND_TRIP,
    KEEPALIVE_BATCHES_MAX,
    OUT_LONG_MS,
    PIPELINED_BATCHES_MAX,
    PIPELINED_REQUESTS_MAX,
    RENEWAL_GAP_MS,
    SendWindow,
)

DISTANT_GAP_MS = 250 / BATCHES_PER_ROUND_TRIP


@dataclass
class Case:
    """A client with two active groups, which has sent its batches at time 0."""

    in_flight: int
    full: bool = False
    distant: bool = False
    retries: bool = False
    renews: bool = False
    keepalive: bool = False
    requests: int = 0
    requests_max: float = inf

    def window(self) -> SendWindow:
        runtime = Runtime(Mock(), lambda: 0.0, inf, Random(0))
        runtime.active_groups, runtime.requests_max = {1: None, 2: None}, self.requests_max
        for _ in range(self.requests):
            runtime.transmit(Mock(), 0, 2, b"")
        window = SendWindow(runtime)
        window.distance.round_trip_s = 0.25 if self.distant else 0.0
        window.renewing_until_ms = inf if self.renews else 0.0
        for request_id in range(self.in_flight):
            window.add(request_id, Batch(0.0, inf), 0.0)
        if self.keepalive:
            window.expect_keepalive(10_000)
        return window


CASES = {
    "idle": (Case(0), 0.0, True),
    "second batch": (Case(1), OUT_LONG_MS, True),
    "second batch, full": (Case(1, full=True), 0.0, True),
    "third batch": (Case(2), inf, False),
    "third batch, full": (Case(2, full=True), inf, False),
    "distant, second batch": (Case(1, distant=True), DISTANT_GAP_MS, True),
    "distant, last batch": (Case(PIPELINED_BATCHES_MAX - 1, distant=True), DISTANT_GAP_MS, True),
    "distant, too many batches": (Case(PIPELINED_BATCHES_MAX, distant=True), inf, False),
    "distant, last request": (Case(2, distant=True, requests=PIPELINED_REQUESTS_MAX - 1), DISTANT_GAP_MS, True),
    "distant, too many requests": (Case(2, distant=True, requests=PIPELINED_REQUESTS_MAX), inf, False),
    "distant, retries": (Case(2, distant=True, retries=True), inf, True),
    "renewing, second batch": (Case(1, renews=True), OUT_LONG_MS, True),
    "renewing, last batch": (Case(PIPELINED_BATCHES_MAX - 1, renews=True), RENEWAL_GAP_MS, True),
    "renewing, too many batches": (Case(PIPELINED_BATCHES_MAX, renews=True), inf, False),
    "renewing, within the share": (Case(2, renews=True, requests_max=6), RENEWAL_GAP_MS, True),
    "renewing, beyond the share": (Case(2, renews=True, requests_max=5), inf, False),
    "keepalive, within the share": (Case(2, renews=True, keepalive=True, requests_max=10), RENEWAL_GAP_MS, True),
    "keepalive, beyond the share": (Case(2, renews=True, keepalive=True, requests_max=9), inf, False),
}


@pytest.mark.parametrize(("case", "due_ms", "may_resend"), CASES.values(), ids=CASES)
def test_batch_may_be_sent_from_its_due_time_on(case: Case, due_ms: float, may_resend: bool) -> None:
    window, batch = case.window(), Batch(0.0, inf)
    batch.full = case.full
    for now_ms in (0.0, DISTANT_GAP_MS, OUT_LONG_MS, RENEWAL_GAP_MS, 1e9):
        assert window.may_send(batch, now_ms, has_retries=case.retries) == (now_ms >= due_ms)
    if due_ms:
        assert window.next_send_ms(has_retries=case.retries) == due_ms
    assert window.may_resend() == may_resend


@pytest.mark.parametrize(("ttls_ms", "due_ms"), [([800], 100), ([60_000], RENEWAL_GAP_MS), ([800, 60_000], 100)])
def test_keepalives_wait_for_a_fraction_of_the_shortest_ttl(ttls_ms: list[int], due_ms: float) -> None:
    window = Case(2).window()
    for ttl_ms in ttls_ms:
        window.expect_keepalive(ttl_ms)
    assert window.keepalives_due_ms == due_ms


def test_keepalive_batch_beyond_the_limit_waits_for_the_response_to_another() -> None:
    window = Case(2 + KEEPALIVE_BATCHES_MAX).window()
    window.keepalive_batches += list(window.in_flight.values())[2:]
    window.on_response(0, 1)
    assert not window.may_send_keepalives()
    window.on_response(2, 1)
    assert window.may_send_keepalives()
