"""A short run of ``loadtests.compare.resp_cost``, and the ratios in its table."""

from __future__ import annotations

import sys

import pytest

from loadtests.compare import resp_cost
from loadtests.compare.http_cost import Measured
from loadtests.compare.resp_cost import CLIENTS, HTTP, Cost


@pytest.mark.usefixtures("cold")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
def test_table_has_the_log_entries_of_each_client(capsys: pytest.CaptureFixture[str]) -> None:
    resp_cost.main(["--connections", "1", "--repetitions", "1", "--seconds", "1"])
    rows = [[cell.strip() for cell in line.split("|")[1:]] for line in capsys.readouterr().out.splitlines()]
    entries = {row[0]: float(row[3]) for row in rows if row and row[0] in CLIENTS}
    assert entries.keys() == CLIENTS.keys()
    assert all(count > 1 for count in entries.values())


def test_cpu_time_of_router_and_nodes_is_divided_by_that_of_http_in_the_same_repetition() -> None:
    def cost(router_us: float, nodes_us: float) -> Cost:
        return Cost(Measured("", 1, 100, router_us, nodes_us, client_us=999), entries=2)

    repetitions = [
        {(1, HTTP): cost(http / 2, http / 2), (1, "other"): cost(10, other - 10)}
        for http, other in ((1000, 20), (500, 100), (200, 50))
    ]
    cells = {column.header: list(column.cells) for column in resp_cost.cost_table(repetitions).columns}
    assert cells["vs HTTP"] == ["1.00", "0.20"]
