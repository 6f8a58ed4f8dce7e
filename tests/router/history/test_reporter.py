"""A router's rounds have the length that the nodes ask for."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from holdfast_router.history.reporter import Reporter


@pytest.mark.parametrize(("connected", "round_ms"), [([1, 2], 500), ([2], 2000), ([], 500)])
async def test_round_has_the_shortest_interval_also_while_no_node_is_connected(connected, round_ms):
    welcomes = {1: Mock(history_round_ms=500), 2: Mock(history_round_ms=2000)}
    directory = Mock(cluster_clock=Mock(now_ms=lambda: 0))
    reporter = Reporter(directory, Mock(live=connected, welcomes=welcomes), Mock(), limiter=Mock(), requests={})
    assert reporter.round_ms == round_ms
