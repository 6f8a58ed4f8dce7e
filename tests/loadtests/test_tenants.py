"""A short run of ``python -m loadtests.tenants``, and its check."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.cluster import LocalCluster
from loadtests.tenants import __main__ as tenants
from loadtests.tenants.loads import LOADS


@pytest.mark.long
@pytest.mark.timeout(300)
def test_no_cycle_of_the_quiet_tenant_fails_beside_any_load(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster() as cluster:
        tenants.measure(cluster, list(LOADS), seconds=0.3)  # The run is too short for its ratios to count.
    table = capsys.readouterr().out
    assert [name for name, load in LOADS.items() if str(load.__doc__) not in table] == []


@pytest.mark.parametrize(("loaded_ms", "passes"), [(6.0, True), (6.1, False)])
def test_check_fails_if_a_load_more_than_triples_the_p99(
    monkeypatch: pytest.MonkeyPatch, loaded_ms: float, passes: bool
) -> None:
    monkeypatch.setattr(tenants, "cycle_times", AsyncMock(return_value=[2.0] * 100))
    monkeypatch.setattr(tenants, "beside", Mock(side_effect=[[2.0] * 100, [2.0] * 98 + [loaded_ms] * 2]))
    assert tenants.measure(Mock(), ["renew", "withdraw"], seconds=1) == passes
