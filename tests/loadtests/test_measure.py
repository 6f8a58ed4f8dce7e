"""The runner of ``make measure``, its result file, and the tables that it generates in the manual."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_cli.bench.report import Machine
from loadtests.harness.tables import RECORD_VARIABLE, Recorded, facts, show
from loadtests.harness.workers import RunFailed
from loadtests.measure import pages, runner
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


def test_headline_has_one_row_per_service_with_the_rates_of_its_first_client() -> None:
    rows = [["A", "lean", "9", ""], ["A", "Python", "5", "40"], ["B", "lean", "7", ""], ["B", "Python", "8", ""]]
    table = Recorded(pages.HEADLINE_TITLE, 2, ["service", "client", "rate", "wait"], rows)
    assert pages.excerpt("compare", table) == Recorded(
        table.title, 1, ["service", "rate", "wait"], [["A", "9", "40"], ["B", "7", ""]]
    )


def test_interface_rates_have_a_column_for_each_load_and_name_their_benchmark() -> None:
    interfaces = [*pages.HEADLINE_INTERFACES, ("Holdfast", "gRPC, one connection")]
    rows = [[*key, callers, f"{key[1]} at {callers}"] for callers in ("1", "64") for key in interfaces]
    table = Recorded("Cost of a cycle", 2, ["service", "interface", "callers", "cycles/s"], rows)
    text = pages.interface_rates_text(Results(SETUP, {"interfaces": Result("", 0, [table])}))
    assert text.startswith("| cycles per second | 1 caller | 64 callers, own connections |\n")
    assert "| Holdfast, HTTP | HTTP at 1 | HTTP at 64 |" in text
    assert "one connection" not in text
    assert "*Benchmark `interfaces`. Release 1.0" in text


def test_flood_shows_its_worst_results_among_the_interfaces() -> None:
    rows = [["large", "SDK", "1", "1,200", "0"], ["large", "SDK", "20", "5", "0"], ["large", "HTTP", "1", "90", "2"]]
    table = Recorded(pages.FLOODS_TITLE, 3, ["flood", "interface", "tenants", "slowest", "errors"], rows)
    assert pages.excerpt("floods", table).rows == [["large", "1", "1,200", "2"], ["large", "20", "5", "0"]]


def test_page_says_whether_all_benchmarks_have_one_setup() -> None:
    results, page = (
        Results(SETUP, dict.fromkeys(BENCHMARKS, Result("", 0, []))),
        "<!-- results: setup -->\n<!-- end -->",
    )
    page = pages.page_with(page, results)
    assert "All benchmarks ran" in page
    del results.benchmarks["rows"]
    assert "All benchmarks ran" not in pages.page_with(page, results)


def test_commands_are_those_that_ran_and_include_benchmarks_without_a_result() -> None:
    text = pages.commands_text(Results(SETUP, {"rows": Result("another command", 0, [])}))
    assert "| `rows` | `python -m another command` |" in text
    assert f"| `nodes` | `python -m {BENCHMARKS['nodes'].command}` |" in text


def test_page_says_that_a_run_has_failed_a_check() -> None:
    results = Results(SETUP, {"rows": Result("command", 1, [RATES])})
    assert "failed one of" in pages.page_with("<!-- results: rows -->\n<!-- end -->", results)


@pytest.mark.parametrize("block", ["unknown", "rows: Latency"])
def test_block_with_an_unknown_name_or_title_is_rejected(block: str) -> None:
    with pytest.raises(LookupError, match="one of"):
        pages.page_with(f"<!-- results: {block} -->\n<!-- end -->", Results(SETUP, {"rows": Result("", 0, [RATES])}))


def test_changed_figure_makes_the_pages_and_the_chart_outdated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    best = replace(RATES, title=pages.BEST)
    before, after = (Results(SETUP, {"compare": Result("", 0, [each])}) for each in (best, replace(best, rows=[])))
    page, chart = tmp_path / "page.md", tmp_path / "chart.svg"
    page.write_text(pages.page_with("<!-- results: compare -->\n<!-- end -->", before))
    chart.write_text(f"<svg/>{pages.chart_stamp(before)}")
    monkeypatch.setattr(pages, "PAGES", [page])
    monkeypatch.setattr(pages, "CHART", chart)
    assert (pages.outdated(before), pages.outdated(after)) == ([], [page, chart])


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
    exceptions = pages.setup_text(results).partition("except for")[2]
    assert "`bench`" in exceptions
    assert "`compare`" not in exceptions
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
