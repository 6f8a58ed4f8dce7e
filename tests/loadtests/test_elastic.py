"""Short runs of ``python -m loadtests.elastic``, which check everything except its times."""

from __future__ import annotations

import pytest

from loadtests.elastic import __main__ as elastic
from loadtests.elastic.cases import CASES
from tests.system.released.checkout import RELEASES, check_out

IN_CI = ("replace", "replicas", "groups")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "case", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.soak) for name in CASES]
)
def test_change_under_load_fails_no_call_and_loses_no_lock(case, tmp_path, monkeypatch):
    monkeypatch.setattr(elastic, "RATIO_MAX", float("inf"))
    monkeypatch.setattr("loadtests.elastic.cases.POOL_S_MAX", float("inf"))
    sdks = [f"--sdk={check_out(revision, tmp_path / revision)}/clientsdk" for revision in RELEASES]
    assert elastic.main([case, "--marks", "100", "--rate", "5", "--seconds", "1", *sdks]) == 0
