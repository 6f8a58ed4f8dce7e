"""Response times show whether a peer is distant or busy."""

from __future__ import annotations

from itertools import cycle, islice

import pytest

from holdfast_common.protocol.distance import RoundTripEstimator


@pytest.mark.parametrize("before_s", [0.001, 0.03, 0.4])
@pytest.mark.parametrize(
    ("times_s", "operations", "expected_s"),
    [
        pytest.param((0.15, 0.16, 0.155), 0, 0.15, id="distant"),
        pytest.param((0.15, 0.16), 500, 0.125, id="distant with many callers"),
        pytest.param((0.01,), 0, 0.01, id="just distant"),
        pytest.param((0.009,), 0, 0, id="near"),
        pytest.param((0.04, 0.09, 0.06), 1, 0, id="busy with other senders"),
        pytest.param((0.06,), 500, 0, id="busy with this sender"),
    ],
)
def test_estimate_follows_a_change_within_two_seconds(before_s, times_s, operations, expected_s):
    distance = RoundTripEstimator()
    distance.add(0.0, before_s, 1)
    for at, took_s in enumerate(islice(cycle(times_s), 20)):
        distance.add(at / 10, took_s, operations)
    assert distance.round_trip_s == pytest.approx(expected_s)
