"""A short run of ``python -m loadtests.floods``, and the checks that it applies to its results."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from holdfast.cluster import LocalCluster, Shape
from loadtests.floods.catalogue import INTERFACES, KINDS, Flood
from loadtests.floods.flooders import Flooders
from loadtests.floods.line import Markers, Tally
from loadtests.floods.quiet import Read, Report
from loadtests.floods.results import Result, results_table
from loadtests.harness.tables import RECORD_VARIABLE, Recorded
from tests.support.polling import until

READS = [Read(interface, 10.0, 10.1, 0.05) for interface in INTERFACES]
PASSED = Result(Flood("retries", "gRPC", 1), 10.0, 11.0, Tally(100, 5000, 80), 1.0, Report(READS))
SLOW = Report([read._replace(router_cpu_s=0.08) for read in READS])
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"flood": Flood("retries", "gRPC", 20), "report": SLOW},
        {"report": Report([*READS, Read("SDK", 8.0, 9.0, 1.0)])},
        {"flood": Flood("wrong-keys", "SDK", 1), "tally": Tally(0, 5000, 0)},
    ],
)
def test_undisturbed_tenant_passes(change):
    assert replace(PASSED, **change).failures() == []


@pytest.mark.parametrize(
    ("change", "texts"),
    [
        ({"report": Report(READS, errors=Counter(["gRPC renewal: cancelled"]))}, ["cancelled"]),
        ({"report": Report(READS, losses=Counter(["HTTP"])), "flood": None}, ["lost locks over HTTP"]),
        ({"report": SLOW}, ["over SDK", "over HTTP", "over Redis"]),
        ({"report": Report(READS[1:])}, ["over SDK"]),
        ({"tally": Tally(5000, 0, 80)}, ["refusals per second"]),
        ({"tally": Tally(0, 5000, 80)}, ["served none"]),
        ({"tally": Tally(100, 5000, 8)}, ["connections open"]),
        ({"flood": Flood("wrong-keys", "SDK", 1)}, ["must be refused"]),
    ],
)
def test_disturbed_tenant_or_missing_flood_fails(change, texts):
    failures = replace(PASSED, **change).failures()
    assert all(text in failure for text, failure in zip(texts, failures, strict=True))


def test_repetitions_share_a_row_that_hides_no_loss():
    lost = replace(PASSED, report=replace(SLOW, losses=Counter(["HTTP"])))
    table = Recorded.of(results_table([PASSED, replace(PASSED, flood=None), lost, PASSED]))
    assert table.rows[0][table.columns.index("SDK read, CPU ms")] == "50.0 (50.0 to 80.0)"
    assert table.numbers("lost locks") == [1, 0]


def test_response_that_arrives_in_pieces_is_counted_once():
    markers = Markers(served=(b"\n+",), refused=(b"\n-",))
    counts = [markers.count(bytes([byte])) for byte in b"+OK\r\n-ERR a-b\r\n+OK\r\n"]
    assert [sum(each) for each in zip(*counts, strict=True)] == [2, 1]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(nodes=1, groups=2, replicas=1)) as cluster:
        yield cluster


@pytest.mark.long
@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.parametrize("name", ["retries", "large", "watchers", "wrong-keys"])
async def test_small_flood_gets_the_responses_of_its_kind(name, interface, cluster, monkeypatch):
    kind = KINDS[name]
    monkeypatch.setitem(KINDS, name, kind._replace(connections=2, depth=min(kind.depth, 2)))
    flooders = Flooders(cluster, Flood(name, interface, 1))
    tally = flooders.tally
    async with flooders.flooding():
        await until(lambda: tally.refused if name == "wrong-keys" else tally.served, 60, interval_s=0.02)
    assert bool(tally.served) == (name != "wrong-keys")


@pytest.mark.long
@linux_only
def test_command_reports_a_flood_and_a_period_without_one(tmp_path, monkeypatch):
    """The exit code may be 1, because the benchmark also checks speed."""
    monkeypatch.setenv(RECORD_VARIABLE, str(record := tmp_path / "record"))
    options = "--kinds large --interfaces HTTP --tenants 1 --seconds 1"
    command = [sys.executable, "-m", "loadtests.floods", *options.split()]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode in (0, 1), done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    table = msgspec.json.Decoder(Recorded).decode_lines(record.read_bytes())[0]
    assert [row[0] for row in table.rows] == ["large", "none"]
    assert table.numbers("lost locks") == [0, 0]
