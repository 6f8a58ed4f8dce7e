"""The result file, which holds the tables of all benchmarks and the setups that they ran with."""

from __future__ import annotations

import hashlib
import os
import statistics
import tempfile
import time
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import msgspec

from holdfast_cli.bench import report
from holdfast_common.extensions import PACKAGES
from loadtests.harness.tables import Recorded

ROOT = Path(__file__).parents[2]
FILE = ROOT / "loadtests" / "results.json"
SYNCS = 200


class Setup(msgspec.Struct, frozen=True, omit_defaults=True):
    """The release and the machine that the benchmarks ran on.

    Attributes:
        commit: The Git commit that was checked out when the first benchmark ran.
        source: A digest of the product's source files.
        sync_ms: The median time of a small append and its sync in the temporary directory, if it was measured.
    """

    version: str
    commit: str
    source: str
    machine: report.Machine
    sync_ms: float | None = None

    @classmethod
    def current(cls) -> Setup:
        folders = [Path(import_module(package).__path__[0]) for package in PACKAGES]
        return cls(release_name(), report.commit(), source_digest(folders), report.machine(), sync_ms())

    def differences(self, other: Setup) -> list[str]:
        """Return the reasons why results from the two setups are not comparable.

        The commit may differ, because a commit that changes only tests or docs does not change the results.
        So may the sync time, which is never measured the same twice.
        """
        ours, theirs = (
            {"version": each.version, "source": each.source, **msgspec.structs.asdict(each.machine)}
            for each in (self, other)
        )
        return [f"{key} must be {ours[key]}, got {theirs[key]}" for key in ours if ours[key] != theirs[key]]

    @property
    def processor(self) -> str:
        return f"{self.machine.cores} cores of {self.machine.processor}"

    @property
    def label(self) -> str:
        return f"Release {self.version}, commit {self.commit}, {self.processor}."


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    """One run of a benchmark.

    Attributes:
        command: The arguments of ``python -m``.
        earlier_setup: The setup of the run, if it is not that of the file.
    """

    command: str
    exit_code: int
    tables: list[Recorded]
    earlier_setup: Setup | None = None

    def table(self, title: str) -> Recorded:
        """Return the first table whose title starts with ``title``. Raise ``LookupError`` if there is none."""
        for table in self.tables:
            if table.title.startswith(title):
                return table
        raise LookupError(f"the title must be one of {[table.title for table in self.tables]}, got {title!r}")


class Results(msgspec.Struct):
    setup: Setup
    benchmarks: dict[str, Result] = {}

    @classmethod
    def load(cls, path: Path = FILE) -> Results:
        return msgspec.json.decode(path.read_bytes(), type=cls)

    @property
    def current(self) -> dict[str, Result]:
        """The results that have the setup of the file."""
        return {name: result for name, result in self.benchmarks.items() if result.earlier_setup is None}

    def setup_of(self, name: str) -> Setup:
        return self.benchmarks[name].earlier_setup or self.setup

    def label(self, *names: str) -> str:
        """Return the release and the machine of these benchmarks."""
        *others, last = {setup.label: setup for setup in map(self.setup_of, names)}.values()
        return " ".join([*(each.label.replace(f", {last.processor}", "") for each in others), last.label])

    def continued_with(self, setup: Setup) -> Results:
        """Return these results in a file with another setup. Each keeps the setup that it ran with."""
        marked = {name: msgspec.structs.replace(each, earlier_setup=self.setup) for name, each in self.current.items()}
        return Results(setup, self.benchmarks | marked)

    def save(self, path: Path = FILE) -> None:
        """Replace the file in one step, so that an interruption cannot damage it."""
        new = path.with_suffix(".new")
        new.write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=1) + b"\n")
        new.replace(path)


def release_name() -> str:
    """Return the version of the checkout, and say so if the changelog has changes that are not released."""
    is_ahead = "\n## Unreleased" in (ROOT / "CHANGELOG.md").read_text()
    return version("holdfast-locks") + (" with unreleased changes" if is_ahead else "")


def sync_ms() -> float:
    """Time the syncs of the disk on which the benchmarks' servers keep their files."""
    times_s = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(SYNCS):
            began = time.perf_counter()
            file.write(bytes(256))
            os.fsync(file.fileno())
            times_s.append(time.perf_counter() - began)
    return round(1000 * statistics.median(times_s), 3)


def source_digest(packages: list[Path]) -> str:
    """Return a digest of the Python files of the packages. A compiled copy has the digest of its checkout."""
    files = {file.relative_to(folder.parent).as_posix(): file for folder in packages for file in folder.rglob("*.py")}
    digest = hashlib.sha256()
    for name, file in sorted(files.items()):
        digest.update(name.encode() + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]
