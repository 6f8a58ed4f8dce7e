"""The benchmark of the steady load."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest
import uvloop

from loadtests.harness.tables import RECORD_VARIABLE, Recorded
from loadtests.measure.results import ROOT
from loadtests.steady import __main__ as command
from loadtests.steady import requests
from loadtests.steady.cases import Case, parse_case
from loadtests.steady.load import sleep_until
from loadtests.steady.results import measured_in


@pytest.mark.long
def test_steady_load_measures_every_interface_and_splits_calls_by_group(tmp_path: Path) -> None:
    record = tmp_path / "tables.jsonl"
    loads = ["500:10:2", "100:1:waiters:2", "100:1:agent", "100:1:http:2", "100:1:redis:2", "500:10:split"]
    options = "--tls --groups 2 --held 2000 --turns 1 --seconds 0.5 --warm-up 0.1"
    done = subprocess.run(
        [sys.executable, "-m", "loadtests.steady", *loads, *options.split()], cwd=ROOT, capture_output=True, text=True,
        env={**os.environ, RECORD_VARIABLE: str(record)}, timeout=170, check=False,
    )  # fmt: skip
    assert done.returncode == 0 or "overloaded" in done.stderr, done.stderr
    [table] = msgspec.json.Decoder(Recorded).decode_lines(record.read_bytes())
    assert "2,000 locks" in table.title
    rows = measured_in(table)
    assert [row.case for row in rows] == [*map(parse_case, loads)]
    assert [round(row.per_batch) for row in rows] == [5, 1, 1, 1, 1, 1]
    assert all(row.nodes_us > 0 and row.routers_us > 0 for row in rows)
    assert [row.agent_us > 0 for row in rows] == [False, False, True, False, False, False]


@pytest.mark.long
def test_each_router_of_a_burst_sends_the_leader_a_request() -> None:
    table = Recorded.of(requests.request_table(uvloop.run(requests.measure(turn_count=1, bursts=3))))
    assert all(sent >= routers for sent, routers in zip(table.numbers("requests"), requests.ROUTER_COUNTS, strict=True))


def test_released_options_keep_their_defaults_and_one_router() -> None:
    options = command.parse_options(["5000:10:waiters"])
    assert options.cases == [Case(5000, 10, has_waiters=True, routers=1)]
    assert (options.groups, options.held, options.turns, options.seconds, options.warm_up) == (1, 120_000, 10, 3, 1)


def test_call_is_not_sent_early_and_lets_the_previous_one_leave_first() -> None:
    async def wait() -> None:
        for delay_s in (-1, 0.0003, 0.004):
            due_at, flushed = time.perf_counter() + delay_s, asyncio.Event()
            asyncio.get_running_loop().call_soon(flushed.set)
            await sleep_until(due_at)
            assert (time.perf_counter() >= due_at, flushed.is_set()) == (True, True)

    uvloop.run(wait())


@pytest.mark.parametrize(
    "words", ["0:10", "100", "100:10:many", "100:10:http", "100:1:agent:2", "100:1:4", "--turns 0", "--baseline /no"]
)
def test_invalid_steady_option_exits_with_an_error(words: str) -> None:
    with pytest.raises(SystemExit) as ended:
        command.parse_options(words.split())
    assert ended.value.code == 2
