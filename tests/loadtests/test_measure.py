"""The runner of ``make measure``, its result file, and the tables that it generates in the manual."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_cli.bench.report import Machine
from loadtests.harness.tables import RECORD_VARIABLE, Recorded, facts, show
from loadtests.harness.workers import RunFailed
from loadtests.interfaces.loads import CYCLE, ETCD, HEADLINE, READ
from loadtests.interfaces.tables import CONDITIONS_TITLE, HEADLINE_SAMPLES, Series, cost_table
from loadtests.interfaces.turns import Sample
from loadtests.measure import pages, runner, summaries
from loadtests.measure.benchmarks import BENCHMARKS, Benchmark
from loadtests.measure.results import Result, Results, Setup, source_digest

SETUP = Setup("1.0", "abc", "digest", Machine("a processor", 2, 4.0, "Linux", "3.11"))
RATES, COSTS = (Recorded(title, 1, ["client", "value"], [["SDK", "1,000"]]) for title in ("Rates", "Costs"))
SCRIPT = """
import os, sys
from loadtests.harness.tables import facts, show
show(facts("Run", {"process": str(os.getpid())} if sys.argv[1] == "table" else {}))
sys.exit(int(sys.argv[2]))
"""


def test_manual_matches_the_result_file() -> None:
    assert pages.outdated(Results.load()) == [], "run python -m loadtests.measure.pages"


def test_every_benchmark_has_a_block_in_the_manual() -> None:
    shown = {block["name"] for page in pages.PAGES for block in pages.BLOCK.finditer(page.read_text())}
    assert shown == BENCHMARKS.keys() | pages.DERIVED.keys()


def test_block_is_generated_only_if_its_benchmark_has_a_result() -> None:
    results = Results(SETUP, {"rows": Result("command", 0, [RATES, COSTS])})
    kept = "<!-- results: nodes -->\nearlier\n<!-- end -->\n"
    assert pages.page_with(f"{kept}<!-- results: rows: Cost -->\nearlier\n<!-- end -->\nafter", results) == (
        f"{kept}<!-- results: rows: Cost -->\n**Costs**\n\n| client | value |\n|---|---:|\n| SDK | 1,000 |\n\n"
        "*Benchmark `rows`. Release 1.0, commit abc, 2 cores of a processor.*\n<!-- end -->\nafter"
    )


def test_block_shows_only_the_selected_rows_and_columns() -> None:
    table = Recorded("Cost", 1, ["figure", "old", "new / old"], [["cycles/s", "300", "0.98"], ["other", "1", "2"]])
    results = Results(SETUP, {"telemetry": Result("", 0, [table])})
    page = pages.page_with("<!-- results: telemetry -->\n<!-- end -->", results)
    assert "\n\n| figure | new / old |\n|---|---:|\n| cycles/s | 0.98 |\n\n" in page


def test_speed_table_has_three_rows_with_two_digits_and_the_cpu_time_against_etcd() -> None:
    def samples(service: str) -> dict[int, Sample]:
        sample = Sample(1, 1, 1, 1, 1, None)
        servers_us = 400 if service == ETCD else 220
        return {at: replace(sample, per_s=rate, servers_us=servers_us) for at, rate in enumerate((994, 3533, 25798))}

    series = [Series(load, samples(load.interface.service) if load.callers > 1 else {}) for load in HEADLINE]
    conditions = {"Holdfast": "compiled", ETCD: "3.5.30", HEADLINE_SAMPLES: "3 samples of 10 s"}
    tables = [cost_table(series, CYCLE), cost_table(series, READ), facts(CONDITIONS_TITLE, conditions)]
    text = pages.speed_text(Results(SETUP, {"interfaces": Result("", 1, [*map(Recorded.of, tables)])}))
    assert text.partition("\n\n")[0].splitlines()[2:] == [
        "| Holdfast, the SDK's protocol |  | 3,500 | 3,500 | 0.55 | 0.55 |",
        "| Holdfast, HTTP |  | 3,500 | 3,500 | 0.55 | 0.55 |",
        "| etcd 3.5.30, gRPC |  | 3,500 | 3,500 | 1.0 | 1.0 |",
    ]
    assert "*Medians of 3 samples of 10 s. Release 1.0" in text
    assert "failed one of" in text


def test_page_with_the_setup_names_the_processor_of_a_table_only_if_it_differs() -> None:
    other = replace(SETUP, machine=replace(SETUP.machine, cores=4))
    results = Results(SETUP, {"rows": Result("", 0, []), "nodes": Result("", 0, [], other)})
    blocks = (f"<!-- results: {name} -->\n<!-- end -->" for name in ("setup", "rows", "nodes"))
    page = pages.page_with("".join(blocks), results)
    assert "`rows`. Release 1.0, commit abc.*" in page
    assert "`nodes`. Release 1.0, commit abc, 4 cores of a processor.*" in page


def test_flood_shows_its_worst_results_among_the_interfaces() -> None:
    rows = [
        ["large", "SDK", "1", "1,200 (9 to 1,300)", "0"],
        ["large", "SDK", "20", "5", "0"],
        ["large", "HTTP", "1", "90", "2"],
    ]
    table = Recorded(pages.FLOODS_TITLE, 3, ["flood", "interface", "tenants", "slowest", "errors"], rows)
    assert pages.excerpt("floods", table).rows == [["large", "1", "1,200 (9 to 1,300)", "2"], ["large", "20", "5", "0"]]


def test_commands_are_those_that_ran_and_include_benchmarks_without_a_result() -> None:
    text = pages.commands_text(Results(SETUP, {"rows": Result("another command", 0, [])}))
    assert "| `rows` | `another command` |" in text
    assert f"| `nodes` | `{BENCHMARKS['nodes'].command}` |" in text


def test_page_says_that_a_run_has_failed_a_check() -> None:
    results = Results(SETUP, {"rows": Result("command", 1, [RATES])})
    assert "failed one of" in pages.page_with("<!-- results: rows -->\n<!-- end -->", results)


def test_failed_checks_are_listed_whichever_page_has_their_tables() -> None:
    checks = Recorded("Checks", 2, ["result", "check"], [["ok", "no errors"], ["FAIL", "memory rose"]])
    results = Results(SETUP, {"aging": Result("", 1, [checks]), "rows": Result("", 0, [RATES])})
    assert pages.failures_text(results) == "**The benchmark `aging` failed a check** (memory rose)."


def test_each_goal_of_an_overload_names_the_runs_that_miss_it() -> None:
    rows = [["HTTP", "2", "0.70", "999", "5.0"], ["gRPC", "5", "0.69", "999", "inf"]]
    table = Recorded("Overload", 1, ["interface", "load / peak", *summaries.OVERLOAD_GOALS], rows)
    missed = "**It is missed by gRPC at 5 times the peak.**"
    verdicts = [line.partition(". ")[2] for line in summaries.overload_goals(table).splitlines()]
    assert verdicts == [missed, "All runs meet it.", missed]


def test_section_on_features_appears_with_its_first_result() -> None:
    page = "<!-- results: features -->\n<!-- end -->"
    assert pages.page_with(page, Results(SETUP)) == page
    assert "## Features" in pages.page_with(page, Results(SETUP, {"features": Result("", 0, [COSTS])}))


def test_note_is_shown_only_with_the_result_of_its_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(pages.NOTES, ("rows", SETUP.commit), "A note.")
    for setup in (SETUP, replace(SETUP, commit="later")):
        assert ("A note." in pages.caption(Results(setup, {"rows": Result("", 0, [])}), "rows")) == (setup is SETUP)


@pytest.mark.parametrize("block", ["unknown", "rows: Latency"])
def test_block_with_an_unknown_name_or_title_is_rejected(block: str) -> None:
    with pytest.raises(LookupError, match="one of"):
        pages.page_with(f"<!-- results: {block} -->\n<!-- end -->", Results(SETUP, {"rows": Result("", 0, [RATES])}))


def test_changed_figure_makes_the_page_outdated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    before, after = (Results(SETUP, {"compare": Result("", 0, [each])}) for each in (RATES, replace(RATES, rows=[])))
    page = tmp_path / "page.md"
    page.write_text(pages.page_with("<!-- results: compare -->\n<!-- end -->", before))
    monkeypatch.setattr(pages, "PAGES", [page])
    assert (pages.outdated(before), pages.outdated(after)) == ([], [page])


def test_shown_tables_are_recorded_unless_they_are_empty(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "record"))
    show(facts("Empty", {}), facts("Full", {"rate": "1"}))
    assert (tmp_path / "record").read_text() == (
        '{"title":"Full","labels":1,"columns":["measurement","result"],"rows":[["rate","1"]]}\n'
    )


def test_digest_depends_on_the_python_files_but_not_on_their_place(tmp_path: Path) -> None:
    folders = [tmp_path / place / "package" for place in ("checkout", "compiled", "changed")]
    for folder, text in zip(folders, ("a = 1", "a = 1", "a = 2"), strict=True):
        folder.mkdir(parents=True)
        (folder / "module.py").write_text(text)
    (folders[1] / "module.so").touch()
    checkout, compiled, changed = (source_digest([folder]) for folder in folders)
    assert checkout == compiled != changed


@pytest.mark.parametrize(
    "change", [{"source": "other"}, {"version": "2.0"}, {"machine": replace(SETUP.machine, cores=4)}]
)
def test_results_of_another_source_or_machine_keep_their_own_label(change: dict[str, object], tmp_path: Path) -> None:
    path, saved = tmp_path / "results.json", Results(SETUP, {"bench": Result("command", 0, [RATES])})
    other = replace(SETUP, commit="later", **change)
    saved.save(path)
    assert runner.results_for(replace(SETUP, commit="later"), path, replace=True) == saved
    assert runner.results_for(other, path, replace=True) == Results(other)

    continued = runner.results_for(other, path, replace=False)
    continued.benchmarks["compare"] = Result("command", 0, [COSTS])
    continued.save(path)
    results, block = Results.load(path), "<!-- results: bench -->\n<!-- end -->"
    assert pages.page_with(block, results) == pages.page_with(block, saved)
    assert results.label("compare") == other.label
    assert "bench" not in results.current
    assert "compare" in results.current
    assert runner.unmeasured(dict.fromkeys(("bench", "compare"), Benchmark(1, "command")), results) == ["bench"]
    assert results.continued_with(replace(other, source="third")).label("bench") == SETUP.label


def test_run_continues_with_the_benchmarks_that_lack_a_result_of_their_command() -> None:
    benchmarks = {name: Benchmark(1, "command") for name in ("done", "changed", "missing")}
    results = Results(SETUP, {"done": Result("command", 1, [RATES]), "changed": Result("earlier", 0, [RATES])})
    assert runner.unmeasured(benchmarks, results) == ["changed", "missing"]


@pytest.fixture
def path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Provide the module ``scripted`` as a benchmark, and return the path of a result file."""
    (tmp_path / "scripted.py").write_text(SCRIPT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    return tmp_path / "results.json"


@pytest.mark.long
def test_complete_runs_are_saved_even_if_they_fail_a_check(path: Path) -> None:
    words = {"crashes": "nothing 1", "misses": "table 1", "aborts": "table 143", "passes": "table 0"}
    chosen = {name: Benchmark(1, f"scripted {each}") for name, each in words.items()}
    failures = runner.run_all(chosen, Results(Setup.current()), path, path.parent, math.inf)
    reasons = [failure.partition(":")[0] for failure in failures]
    assert reasons == ["crashes gave no result", "misses failed a check", "aborts gave no result"]
    before = Results.load(path).benchmarks
    assert {name: result.exit_code for name, result in before.items()} == {"misses": 1, "passes": 0}

    assert runner.run_all({"passes": chosen["passes"]}, Results.load(path), path, path.parent, math.inf) == []
    after = Results.load(path).benchmarks
    assert after["misses"] == before["misses"]
    assert len(after["passes"].tables) == 1
    assert after["passes"] != before["passes"]


@pytest.mark.long
def test_result_is_discarded_if_the_source_has_changed_meanwhile(path: Path) -> None:
    results = Results(replace(Setup.current(), source="earlier"))
    with pytest.raises(RunFailed, match="source must be earlier"):
        runner.run_all({"passes": Benchmark(1, "scripted table 0")}, results, path, path.parent, math.inf)
    assert not path.exists()


@pytest.mark.long
def test_benchmark_does_not_start_on_a_busy_machine(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "IDLE_TRIES", 1)
    with pytest.raises(RunFailed, match="other programs must use at most"):
        runner.run_all({"passes": Benchmark(1, "scripted table 0")}, Results(SETUP), path, path.parent, -1.0)
    assert not (path.parent / "passes.log").exists()
