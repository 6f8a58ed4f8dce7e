"""Check that docs/operations/tenants.md lists the quotas of every plan and the allowed range of each."""

from __future__ import annotations

from pathlib import Path

from holdfast_common.protocol.limits import WEIGHT_MAX
from holdfast_common.protocol.tenant_rules import QUOTA_RANGES
from holdfast_common.protocol.tenants import DEFAULT_PLAN, PLANS

PAGE = (Path(__file__).parents[4] / "docs" / "operations" / "tenants.md").read_text()


def rows_of(page: str, head: str) -> list[list[str]]:
    table = page[page.index(head) :].partition("\n\n")[0]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]


def test_docs_list_every_quota_of_every_plan() -> None:
    shown = rows_of(PAGE, f"| quota | what | {' | '.join(PLANS)} | may be |")
    wanted = [
        [f"`{name}`", *(f"{getattr(plan.quotas, name):,}" for plan in PLANS.values()), f"{low:,} to {high:,}"]
        for name, (low, high) in QUOTA_RANGES.items()
    ]
    assert [[name, *cells] for name, _, *cells in shown[:-1]] == wanted
    name, _, *weights = shown[-1]
    assert [name, *weights] == ["`weight`", *(f"{plan.weight:,}" for plan in PLANS.values()), f"1 to {WEIGHT_MAX:,}"]


def test_docs_name_default_plan() -> None:
    assert f"without `--plan` it is `{DEFAULT_PLAN}`" in PAGE
