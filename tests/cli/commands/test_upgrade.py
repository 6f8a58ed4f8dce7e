"""Tests the output of ``holdfast upgrade``."""

from __future__ import annotations

import pytest

from holdfast_cli.commands import upgrade as module
from holdfast_common.protocol.admin.requests import ClusterLevel
from holdfast_common.protocol.levels import NEWEST


@pytest.mark.parametrize(("reached", "more"), [(NEWEST - 1, True), (NEWEST, False)])
def test_upgrade_reports_when_a_newer_feature_level_is_available(
    reached: int, more: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(module, "ask", lambda question: ClusterLevel(reached, 1))
    module.upgrade(yes=True)
    said = capsys.readouterr()
    assert said.out == f"the cluster is at level {reached}, it was at 1\n"
    assert (f"level {NEWEST}: install it on every node and router" in said.err) == more
