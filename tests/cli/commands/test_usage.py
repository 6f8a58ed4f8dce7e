"""``holdfast usage`` warns of a row that would bill earlier periods again."""

import pytest

from holdfast_cli.commands import usage
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.days import UsageDay

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("from_ms", "to_ms", "flags", "warns"),
    [(5, 40 * DAY_MS, ["gap"], True), (5, DAY_MS, [], False), (5, 9, ["gap"], False), (9, 2 * DAY_MS, ["gap"], False)],
)
def test_only_a_sum_since_the_creation_gets_the_warning(from_ms, to_ms, flags, warns, monkeypatch, capfd):
    day = UsageDay("shop", 2, 5, "", False, "1970-01-01", from_ms, to_ms, 1, 1, 1, 1, flags)
    monkeypatch.setattr(usage, "fetch_all", lambda _: [day])
    assert run_program(["usage", "--csv"]) == 0
    assert ("subtract what you have already billed" in capfd.readouterr().err) == warns
