"""Tests ``holdfast restore --check``, and the options and warnings of ``holdfast init --from``."""

from __future__ import annotations

import contextlib
import io
import json
import time
from pathlib import Path

import pytest

from holdfast_cli.commands._restoring import restore_warnings
from holdfast_cli.commands.backup import verify_backup
from holdfast_cli.program import run_program
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_shard.backup.file import BackupWriter, Part
from holdfast_shard.formation import new_formation
from holdfast_shard.machine import LockMachine, MetaMachine
from tests.shard.machine.driver import Cluster
from tests.shard.machine.key_driver import create
from tests.support.ports import free_addresses
from tests.system.integration.running import Deployment

RESTORE = ["init", "--from", "backup", "--nodes", "127.0.0.1:7001", "--join-token-file", "token", "--out", "out"]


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
    Path("token").write_text(new_join_token("prod").text)


@pytest.mark.parametrize(("closed_ms", "warns"), [(30_000, False), (29_999, True)])
def test_restore_warns_of_revoked_keys_and_of_a_short_closed_time(closed_ms: int, warns: bool) -> None:
    warnings = restore_warnings(verify_backup(Path("backup")), closed_ms, rerun_windows=False)
    assert any("revoked" in warning for warning in warnings)
    assert any("checkpoints are those of the backup" in warning for warning in warnings)
    assert any("two clients can hold the same lock" in warning for warning in warnings) == warns


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--yes"], 64, "--closed-for is required"),
        (["--closed-for", "soon", "--yes"], 64, "--closed-for"),
        (["--closed-for", "31d", "--yes"], 64, "between 0 and 30 days"),
        (["--closed-for", "1m", "--yes", "--nodes", "nowhere"], 64, "--nodes"),
    ],
)
def test_invalid_options_are_refused_before_anything_is_written(
    arguments: list[str], code: int, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_program([*RESTORE, *arguments]) == code
    assert message in capfd.readouterr().err
    assert not Path("out").exists()


@pytest.mark.suite("test-integration")
def test_restore_at_other_addresses_asks_first_and_lists_the_keys_without_ttl(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (address,), servers = free_addresses(1), Deployment()
    command = [*RESTORE, "--nodes", address, "--replicas", "1", "--closed-for", "1m"]
    joining = ["--join", address, "--join-token-file", "token", "--cluster", "prod"]
    servers.start("node", "node", "run", "--data", "node", "--listen", address, *joining)
    try:
        assert run_program(command) == 64
        assert "confirm with --yes" in capfd.readouterr().err
        monkeypatch.setattr("sys.stdin", Terminal("n\ny\n"))
        assert run_program(command) != 0
        assert not Path("out").exists()
        capfd.readouterr()
        assert run_program(command) == 0
    finally:
        servers.stop()
    output = capfd.readouterr()
    assert "API keys that were revoked" in output.err
    assert json.loads(output.out)["keys_without_ttl"] == [{"tenant": "default", "name": "forever"}]


def test_truncated_backup_is_refused_before_anything_is_written(capfd: pytest.CaptureFixture[str]) -> None:
    Path("backup").write_bytes(Path("backup").read_bytes()[:-1])
    assert run_program([*RESTORE, "--closed-for", "1m", "--yes"]) == 78
    assert "truncated" in capfd.readouterr().err
    assert not Path("out").exists()


def test_check_shows_the_contents_and_writes_nothing(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_program(["restore", "backup", "--check", "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["longest_lease_ms"] == 30_000
    assert sorted(Path().iterdir()) == [Path("backup"), Path("token")]


def test_dash_reads_the_backup_from_standard_input(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    command = ["restore", "-", "--check", "--json"]
    data = Path("backup").read_bytes()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data[:-1])))
    assert run_program(command) == 78
    assert "standard input is truncated" in capfd.readouterr().err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
    assert run_program(command) == 0
    assert json.loads(capfd.readouterr().out)["file"] == "-"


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
