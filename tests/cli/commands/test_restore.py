"""Tests the options, questions and output of ``holdfast restore``."""

from __future__ import annotations

import contextlib
import io
import json
import signal
import time
from pathlib import Path

import pytest

from holdfast_cli.program import run_program
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_shard.backup import restore
from holdfast_shard.backup.file import BackupWriter, Part
from holdfast_shard.formation import new_formation, read_formation
from holdfast_shard.machine import LockMachine, MetaMachine
from tests.shard.machine.driver import Cluster
from tests.shard.machine.key_driver import create

RESTORE = ["restore", "backup", "--nodes", "127.0.0.1:7001", "--replicas", "1", "--out", "out"]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def _backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a backup with a lease of 30 s and a Redis key without a TTL into the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.StringIO())
    monkeypatch.setattr(time, "time", lambda: 1_850_000_000.0)
    formation = new_formation(["127.0.0.1:7000"], 1, 1, 0).formation
    group = Cluster(LockMachine(formation.genesis(1)))
    group.client().acquire("a", ttl=30_000)
    create(group.client(), "forever", ttl=FOREVER)
    with BackupWriter(Path("backup"), formation.cluster) as writer:
        writer.add(Part(1, 1_849_999_000_000), group.machine.export())
        writer.add(Part(0, 1_849_999_000_000), MetaMachine(formation.meta()).export())
        writer.finish()


@pytest.mark.parametrize(("closed_for", "warns"), [("30s", False), ("0s", True)])
def test_restore_prints_its_result_and_warns_of_a_short_closed_time(
    closed_for: str, warns: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program([*RESTORE, "--closed-for", closed_for, "--yes", "--json"]) == 0
    result = json.loads(capfd.readouterr().out)
    assert " ".join(result) == "cluster formation closed_ms token_floor backup keys_without_ttl warnings"
    assert result["keys_without_ttl"] == [{"tenant": "default", "name": "forever"}]
    formation = read_formation(Path(result["formation"]))
    assert (formation.cluster, formation.restored_from) == (result["cluster"], result["backup"]["cluster"])
    assert any("revoked" in warning for warning in result["warnings"])
    assert any("two clients can hold the same lock" in warning for warning in result["warnings"]) == warns
    assert all(path.stat().st_mode & 0o077 == 0 for path in Path("out").rglob("*"))


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--yes"], 64, "--closed-for is required"),
        (["--closed-for", "soon", "--yes"], 64, "--closed-for"),
        (["--closed-for", "31d", "--yes"], 64, "between 0 and 30 days"),
        (["--closed-for", "1m"], 64, "confirm with --yes"),
        (["--closed-for", "1m", "--check"], 64, "--check writes nothing"),
        (["--closed-for", "1m", "--yes", "--nodes", "nowhere"], 64, "--nodes"),
        (["--closed-for", "1m", "--yes", "--replicas", "3"], 1, "3 replicas need at least 3 nodes"),
        (["--closed-for", "1m", "--yes", "--out", "backup"], 1, "cannot create"),
    ],
)
def test_invalid_options_are_refused_before_anything_is_written(
    arguments: list[str], code: int, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program([*RESTORE, *arguments]) == code
    assert message in capfd.readouterr().err
    assert not Path("out").exists()


def test_restore_without_options_names_init(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_program(["restore", "backup"]) == 64
    assert "holdfast init --from" in capfd.readouterr().err


def test_truncated_backup_is_refused_before_anything_is_written(capfd: pytest.CaptureFixture[str]) -> None:
    Path("backup").write_bytes(Path("backup").read_bytes()[:-1])
    assert run_program([*RESTORE, "--closed-for", "1m", "--yes"]) == 78
    assert "truncated" in capfd.readouterr().err
    assert not Path("out").exists()


def test_restore_asks_first_and_never_overwrites_a_cluster(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal("n\ny\n"))
    assert run_program([*RESTORE, "--closed-for", "1m"]) != 0
    assert not Path("out").exists()
    assert run_program([*RESTORE, "--closed-for", "1m"]) == 0
    assert "grants nothing for 1.0 min" in capfd.readouterr().out
    formation = Path("out/formation.json").read_bytes()
    assert run_program([*RESTORE, "--closed-for", "1m"]) == 1
    assert "already exists" in capfd.readouterr().err
    assert Path("out/formation.json").read_bytes() == formation


@pytest.mark.parametrize("step", ["fill_directory", "write_formation"])
def test_restore_that_gets_sigterm_removes_its_files_and_can_be_repeated(
    step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, handler = getattr(restore, step), signal.getsignal(signal.SIGTERM)

    def write_and_terminate(*arguments: object) -> None:
        write(*arguments)
        assert signal.getsignal(signal.SIGTERM) != handler, "SIGTERM would end the process without any cleanup"
        signal.raise_signal(signal.SIGTERM)

    with monkeypatch.context() as patch:
        patch.setattr(restore, step, write_and_terminate)
        assert run_program([*RESTORE, "--closed-for", "1m", "--yes"]) == 128 + signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == handler
    assert list(Path("out").iterdir()) == []
    assert run_program([*RESTORE, "--closed-for", "1m", "--yes"]) == 0


def test_check_shows_the_contents_and_writes_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_program(["restore", "backup", "--check", "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["longest_lease_ms"] == 30_000
    assert list(Path().iterdir()) == [Path("backup")]


def test_dash_restores_from_standard_input(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    command = ["restore", "-", *RESTORE[2:], "--closed-for", "1m", "--yes", "--json"]
    data = Path("backup").read_bytes()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data[:-1])))
    assert run_program(command) == 78
    assert "standard input is truncated" in capfd.readouterr().err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert run_program(command) == 0
    assert json.loads(capfd.readouterr().out)["backup"]["file"] == "-"
    assert Path("out/node-1").is_dir()


def test_file_named_dash_is_read_through_its_directory() -> None:
    Path("backup").rename("-")
    assert run_program(["restore", "./-", "--check"]) == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ["backup", "-"],
        ["restore", "-", "--check"],
        [*RESTORE, "--closed-for", "1m", "--yes", "--out", "-"],
        ["certs", "--formation", "-", "--out", "tls"],
        ["up", "--data", "-"],
    ],
)
def test_dash_is_refused_where_no_stream_can_be_used(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal())
    with contextlib.redirect_stdout(Terminal()):
        assert run_program(arguments) == 64
    assert "standard " in capfd.readouterr().err
    assert not Path("-").exists()
