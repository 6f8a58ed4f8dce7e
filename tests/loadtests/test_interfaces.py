"""A short run of ``loadtests.interfaces``, the checks of its lean client, and the ratios in its tables."""

from __future__ import annotations

import socketserver
import subprocess
import sys
import threading
from importlib import import_module
from pathlib import Path

import msgspec
import pytest

from holdfast_common.extensions import PACKAGES
from loadtests.compare import lean_client
from loadtests.harness.tables import Recorded
from loadtests.interfaces.__main__ import chosen_loads, main, parse_options
from loadtests.interfaces.loads import CYCLE, HEADLINE, HOLD_REFERENCE, HOLDFAST, REFERENCES, Interface, Load, loads_of
from loadtests.interfaces.tables import Series, cost_table, gain_table
from loadtests.interfaces.turns import Sample
from tests.support.optional import needs
from tests.system.released.checkout import LAST_RELEASE, require_commit

HTTP = Interface(HOLDFAST, "HTTP", "http")
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")


def rounds(*servers_us: float) -> dict[int, Sample]:
    return {number: Sample(100, 1 + number, 10, each, 5, 2) for number, each in enumerate(servers_us) if each}


@needs("go", "etcd")
@linux_only
@pytest.mark.usefixtures("cold")
@pytest.mark.long
@pytest.mark.timeout(300)
def test_run_measures_every_load_of_this_build_and_of_a_baseline(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved, baseline = tmp_path / "saved.json", tmp_path / "baseline"
    baseline.mkdir()
    for package in PACKAGES:
        (baseline / package).symlink_to(import_module(package).__path__[0])
    options = "--connections 2 --batches 1 --holders 2 --repetitions 1 --seconds 0.05"
    main([*options.split(), "--json", str(saved), "--baseline", str(baseline), "HEAD"])
    results = msgspec.json.decode(saved.read_bytes(), type=list[Series])
    assert [each.load for each in results] == loads_of([2], [1], 2)
    for each in results:
        load, sample = each.load, each.samples[0]
        assert min(sample.per_s, sample.p99_ms, sample.servers_us, sample.client_us) > 0, load
        assert bool(each.baseline) == (load.interface.service == HOLDFAST), load
        assert sample.p99_ms >= 1000 * load.interface.hold_s, load
        if load.operation == CYCLE:
            assert sample.entries * load.callers * load.interface.locks >= 2, load
    assert "Gain in server CPU time per operation over HEAD" in capsys.readouterr().out


@linux_only
def test_headline_adds_its_peers_and_repeats_no_load() -> None:
    usual, loads = (chosen_loads(parse_options(words)) for words in ([], ["--headline", "10"]))
    assert len(loads) == len({*usual, *HEADLINE})
    assert {load.interface.service for load in loads if load not in usual} == {"Redis", "ZooKeeper"}


@needs("go")
@pytest.mark.long
def test_lean_client_builds_with_the_go_client_of_the_last_release(tmp_path: Path) -> None:
    require_commit(LAST_RELEASE)
    assert lean_client.build(tmp_path / "lean", LAST_RELEASE).is_file()


class GrantsEverything(socketserver.StreamRequestHandler):
    """A Redis server that replies OK to every command."""

    def handle(self) -> None:
        for line in self.rfile:
            if line.startswith(b"*"):
                self.wfile.write(b"+OK\r\n")


@needs("go")
@linux_only
@pytest.mark.long
def test_lean_client_refuses_to_measure_a_service_that_grants_a_held_lock(tmp_path: Path) -> None:
    program = lean_client.build(tmp_path / "lean")
    with socketserver.TCPServer(("127.0.0.1", 0), GrantsEverything) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        command = lean_client.command(program, "redis", [f"127.0.0.1:{server.server_address[1]}"], 1, 1)
        done = subprocess.run(command, input="", env={}, capture_output=True, text=True, timeout=50, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", "lean redis: a held lock was granted again\n")


def test_cpu_time_is_divided_by_that_of_etcd_in_the_same_round_with_as_many_connections() -> None:
    """For HTTP, the ratio of the medians would be 50 / 500, but those medians come from different rounds."""
    results = [
        Series(Load(HTTP, 64), rounds(20, 100, 50)),
        Series(Load(msgspec.structs.replace(HTTP, shared=True), 64), rounds(20, 0, 40)),
        Series(Load(msgspec.structs.replace(HTTP, hold_s=HOLD_REFERENCE.hold_s), 64), rounds(40, 40, 40)),
        Series(Load(HOLD_REFERENCE, 64), rounds(80, 80, 80)),
        Series(Load(REFERENCES[False], 64), rounds(1000, 500, 200)),
        Series(Load(REFERENCES[True], 64), rounds(10, 10, 10)),
    ]
    table = Recorded.of(cost_table(results, CYCLE))
    assert table.numbers("vs etcd") == [0.2, 3.0, 0.5, 1.0, 1.0, 1.0]
    assert table.rows[0][table.columns.index("p99 ms")] == "2.0 (1.0 to 3.0)"


@pytest.mark.parametrize(("repeats", "bounds"), [(1, ""), (3, "0.90 to 4.45")])
def test_gain_is_the_geometric_mean_and_has_an_interval_if_there_are_enough_rounds(repeats: int, bounds: str) -> None:
    series = Series(Load(HTTP, 64), rounds(*[100, 200] * repeats), rounds(*[100, 800] * repeats))
    [row] = Recorded.of(gain_table([series, Series(Load(HTTP, 1), rounds(1))], "abc")).rows
    assert row[4:7] == ["2.00", bounds, "1.00 to 4.00"]


@pytest.mark.parametrize("words", ["--seconds 0", "--headline 0", "--connections 0", "--baseline /nowhere HEAD"])
def test_invalid_option_is_rejected(words: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
