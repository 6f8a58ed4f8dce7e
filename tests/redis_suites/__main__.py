"""Run the lock tests of other libraries against a new Redis and a new Holdfast, and fail on any unexpected result.

Run ``make redis-suites``. The tests have short timeouts of their own, so they need a machine that is not busy.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from rich.console import Console
from rich.table import Table

from holdfast.cluster import LocalCluster
from tests.redis_suites.suites import SUITES, Suite
from tests.support.redis_server import RedisServer

INSIDE = Path(__file__).with_name("inside")
REPORTS = Path("build/redis-suites").absolute()
TEST_S_MAX = 120


@contextlib.contextmanager
def redis() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory:
        server = RedisServer(Path(directory), secrets.token_hex(16))
        try:
            yield server.url
        finally:
            server.kill()


@contextlib.contextmanager
def holdfast() -> Iterator[str]:
    with LocalCluster() as cluster:
        yield cluster.resp_url


SERVERS = {"redis": redis, "holdfast": holdfast}


@dataclass
class Results:
    """The names of the tests of one run, by outcome."""

    passed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, report: Path) -> Results:
        """Read a JUnit report. It is missing if pytest could not start."""
        results = cls()
        for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
            outcomes = {child.tag for child in case}
            if outcomes & {"failure", "error"}:
                results.failed.append(case.attrib["name"])
            else:
                (results.skipped if "skipped" in outcomes else results.passed).append(case.attrib["name"])
        return results

    def surprises(self, suite: Suite, server: str) -> list[str]:
        """Return the differences from the results that are expected on this server."""
        unsupported = suite.unsupported if server == "holdfast" else frozenset()
        found = [f"{name} failed" for name in self.failed if name not in unsupported]
        found += [f"{name} did not fail" for name in sorted(unsupported.difference(self.failed))]
        for outcome, names, expected in (
            ("pass", self.passed, suite.tests - len(unsupported)),
            ("be skipped", self.skipped, suite.skipped),
        ):
            if len(names) != expected:
                found.append(f"{expected} tests must {outcome}, got {len(names)}")
        return found


def run(suite: Suite, environment: Path, server: str, log: Path) -> Results:
    """Run a suite against a server of its own, and write pytest's output to ``log``."""
    folder = suite.source.unpacked(environment)
    report = log.with_suffix(".xml")
    report.unlink(missing_ok=True)
    with SERVERS[server]() as url, log.open("w") as output:
        command = [environment / "bin" / "python", "-m", "pytest", *shlex.split(suite.arguments.format(url=url))]
        command += ["-p", "no:cacheprovider", "--tb=short", f"--timeout={TEST_S_MAX}", f"--junitxml={report}"]
        variables = {**os.environ, "PYTHONPATH": str(INSIDE), "SERVER_URL": url, "TOOZ_TEST_URL": url}
        subprocess.run(command, cwd=folder, env=variables, stdout=output, stderr=subprocess.STDOUT, check=False)
    return Results.read(report)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.redis_suites", description=__doc__)
    parser.add_argument("environment", type=Path, help="a virtual environment with requirements.txt installed")
    parser.add_argument("--suites", nargs="+", choices=list(SUITES), default=list(SUITES))
    parser.add_argument("--servers", nargs="+", choices=list(SERVERS), default=list(SERVERS))
    options = parser.parse_args()
    if "redis" in options.servers and not shutil.which("redis-server"):
        parser.error("redis-server is not on PATH: apt install redis-server")
    # Turn SIGTERM into SystemExit, so that the servers are stopped.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    REPORTS.mkdir(parents=True, exist_ok=True)
    table = Table("library", "version", "server", "passed", "failed", "skipped", "as expected")
    surprises = []
    for name in options.suites:
        suite = SUITES[name]
        for server in options.servers:
            print(f"Running the tests of {name} against {server} ...", file=sys.stderr)
            log = REPORTS / f"{name}-{server}.log"
            results = run(suite, options.environment.absolute(), server, log)
            if found := results.surprises(suite, server):
                surprises += [f"{name} on {server} (see {log}):", *(f"  {line}" for line in found)]
            counts = (str(len(names)) for names in (results.passed, results.failed, results.skipped))
            table.add_row(name, suite.source.version, server, *counts, "NO" if found else "yes")
    Console(width=120).print(table)
    if surprises:
        sys.exit("\n".join(surprises))


if __name__ == "__main__":
    main()
