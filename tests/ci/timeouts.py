"""A pytest plugin that records the real-time tests that ran out of time, for ``repeat.py``: ``--defer-timeouts=DIR``.

The run then exits with 0, unless it had any other failure. docs/internals/ci.md states the rule.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

NEVER = ("tests/chaos/", "tests/system/holders/", "tests/system/languages/")
"""The folders that check the guarantees' bounds. Not even a slow start is repeated there."""
SLOW_WAITS = (
    *("tests/loadtests/", "tests/router/console/", "tests/shard/backup/", "tests/shard/recorder/"),
    *(f"tests/system/{name}/" for name in ("isolation", "kubernetes", "monitoring")),
    *(f"tests/system/integration/{name}/" for name in ("cluster", "commands", "deployment", "history")),
    *(f"tests/system/integration/{name}/" for name in ("manual", "tenants", "tls")),
)
"""The folders whose waits are for something that no guarantee promises, unless a test is marked ``guarantee``."""
CRASH = re.compile(r"Traceback \(most recent|Fatal Python error|Segmentation fault|exited with code")
SLOW_START = re.compile(r".*(did not listen in time|not ready after)")
LIMIT_S_MIN = 10
"""The shortest limit that only guards against a hang. A shorter one is a bound that the test checks."""


def may_repeat(item: pytest.Item, call: pytest.CallInfo[None], report: pytest.TestReport) -> bool:
    """Return whether a failure is a recognised timeout without a sign of anything worse."""
    failure = call.excinfo
    if failure is None or call.when == "teardown" or item.nodeid.startswith(NEVER):
        return False
    if any(map(item.get_closest_marker, ("seeded", "hypothesis"))) or _hides_another_error(failure.value):
        return False
    may_wait_again = item.nodeid.startswith(SLOW_WAITS) and not item.get_closest_marker("guarantee")
    # A wait on a simulated clock takes less real time than its limit.
    timed_out = _is_slow_start(failure) or (
        may_wait_again and LIMIT_S_MIN <= _expired_limit_s(failure) <= call.duration
    )
    return timed_out and not any(map(CRASH.search, _outputs(item, failure.value, report)))


def _is_slow_start(failure: pytest.ExceptionInfo[BaseException]) -> bool:
    return (
        failure.typename == "ClusterError"
        and SLOW_START.match(str(failure.value)) is not None
        and any(Path(each.path).match("cluster/local.py") and each.name == "start" for each in failure.traceback)
    )


def _expired_limit_s(failure: pytest.ExceptionInfo[BaseException]) -> float:
    """Return the limit of the wait that has expired, or 0."""
    if isinstance(failure.value, subprocess.TimeoutExpired):
        return failure.value.timeout
    *_, origin = (each for each in failure.traceback if not Path(each.path).match("asyncio/timeouts.py"))
    if failure.type in (AssertionError, TimeoutError) and Path(origin.path).match("tests/support/polling.py"):
        return origin.locals.get("timeout_s") or origin.locals.get("seconds", 0)
    return 0


def _hides_another_error(error: BaseException) -> bool:
    """Return whether the error arose in the cleanup after another one."""
    while error := error.__context__:
        if not isinstance(error, asyncio.CancelledError) and type(error).__name__ != "ServerFailed":
            return True
    return False


def _outputs(item: pytest.Item, error: BaseException, report: pytest.TestReport) -> Iterator[str]:
    """Yield the test's output, and the logs in its temporary folder and in the folders of its clusters."""
    yield from (str(error), str(getattr(error, "output", "")), str(getattr(error, "stderr", "")))
    yield from (text for _, text in report.sections)
    for name, fixture in item.funcargs.items():
        folder = fixture if name == "tmp_path" else getattr(fixture, "directory", None)
        if isinstance(folder, Path):
            yield from (log.read_text(errors="replace") for log in folder.rglob("*.log") if log.is_file())


class Recorder:
    """Sorts failures in the process that runs the test, and records them in the main process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._failures: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.may_repeat = report.failed and may_repeat(item, call, report)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if getattr(report, "may_repeat", False):
            self._failures.append(report)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        config = session.config
        if hasattr(config, "workerinput") or session.shouldfail or session.exitstatus != pytest.ExitCode.TESTS_FAILED:
            return
        if not 0 < len(self._failures) == session.testsfailed:
            return
        timeout_s = config.getoption("--timeout", None)
        record = {
            "command": [
                sys.executable,
                "-m",
                "pytest",
                "--no-skips",
                *([f"--timeout={timeout_s}"] if timeout_s else []),
            ],
            "directory": str(config.rootpath),
            "path": os.environ["PATH"],
            "failures": {
                report.nodeid: "\n".join([report.longreprtext, *map("\n".join, report.sections)])
                for report in self._failures
            },
        }
        (self._folder / f"{uuid.uuid4()}.json").write_text(json.dumps(record))
        session.exitstatus = pytest.ExitCode.OK


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--defer-timeouts", type=Path, metavar="DIR", help="record timeouts there for CI to repeat")


def pytest_configure(config: pytest.Config) -> None:
    if folder := config.getoption("--defer-timeouts"):
        config.pluginmanager.register(Recorder(folder))
