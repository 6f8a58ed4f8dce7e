"""A pytest plugin that requires exactly the failures in ``expected_failures.toml``.

It runs among the tests of a release, so it cannot import today's ``tests`` package.
"""

from __future__ import annotations

import tomllib
from collections.abc import Generator
from pathlib import Path

import pytest

LIST = Path(__file__).with_suffix(".toml")
KINDS = ("internal", "wording", "corrected")
REASONS = pytest.StashKey[dict[str, str]]()
ENTRIES = pytest.StashKey[dict[str, dict]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release", help=f"the version whose entries in {LIST.name} apply")


def pytest_configure(config: pytest.Config) -> None:
    """Read the release's entries, and reject those that are incomplete or name no selected file."""
    selection = [config.rootpath / path for path in config.getini("testpaths")]
    for path in selection:
        if not path.exists():
            raise pytest.UsageError(f"the selected tests must exist in the release, got {path}")
    reasons = config.stash[REASONS] = {}
    entries = config.stash[ENTRIES] = {}
    for entry in tomllib.loads(LIST.read_text()).get(config.getoption("--release"), []):
        if entry.get("kind") not in KINDS or not entry.get("reason") or not entry.get("tests"):
            raise pytest.UsageError(
                f"{LIST.name}: an entry must have tests, a reason and a kind in {KINDS}, got {entry}"
            )
        entries.update(dict.fromkeys(entry["tests"], entry))
        for test in entry["tests"]:
            file = config.rootpath / test.partition("::")[0]
            if not (file.is_file() and file.match("test_*.py") and any(map(file.is_relative_to, selection))):
                raise pytest.UsageError(f"{LIST.name}: {test} matches no test")
            reasons[test] = f"{entry['kind']}: {entry['reason']}"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Compare the entries with all tests of a file or class, before any option deselects some of them."""
    report = yield
    reasons = collector.config.stash[REASONS]
    if collector.nodeid in reasons:
        if report.failed:
            report.outcome, report.longrepr = "skipped", (str(collector.path), 1, reasons[collector.nodeid])
        else:
            report.outcome, report.longrepr = "failed", f"{LIST.name}: {collector.nodeid} can be imported"
    elif report.passed:
        names = {name for child in report.result for name in _names(child.nodeid)}
        classes = tuple(f"{child.nodeid}::" for child in report.result if isinstance(child, pytest.Collector))
        for test in reasons:
            if test.startswith(f"{collector.nodeid}::") and test not in names and not test.startswith(classes):
                report.outcome, report.longrepr = "failed", f"{LIST.name}: {test} matches no test"
    return report


def pytest_itemcollected(item: pytest.Item) -> None:
    for name in _names(item.nodeid):
        if reason := item.config.stash[REASONS].get(name):
            entry = item.config.stash[ENTRIES][name]
            item.add_marker(pytest.mark.xfail(reason=reason, strict=not entry.get("races"), run=not entry.get("hangs")))


def _names(test: str) -> set[str]:
    """Return a test's id with and without its parameters."""
    return {test, test.partition("[")[0]}
