from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from holdfast._transport.discovery import Credentials, announce
from holdfast_cli import credentials
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.program import run_program

LOCAL = Credentials("holdfast://127.0.0.1:8420", "hf_local", os.getpid())
OTHER = Credentials("holdfast://127.0.0.1:8421", "hf_other", os.getpid())


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("HOLDFAST_URL", raising=False)
    monkeypatch.delenv("HOLDFAST_API_KEY", raising=False)
    monkeypatch.delenv("HOLDFAST_OPERATOR_KEY", raising=False)


def _refusal() -> str:
    with pytest.raises(CommandError) as caught:
        credentials.find()
    assert caught.value.code == Exit.CONFIG
    return str(caught.value)


def test_environment_overrides_local_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    announce(LOCAL, "127.0.0.1:8420")
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://far:1")
    monkeypatch.setenv("HOLDFAST_API_KEY", "hf_far")
    assert credentials.find() == Credentials("holdfast://far:1", "hf_far")


def test_local_cluster_is_found_by_default_and_its_key_file_is_private() -> None:
    path = announce(LOCAL, "127.0.0.1:8420")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert credentials.find() == LOCAL


def test_url_is_required_when_several_local_clusters_run(monkeypatch: pytest.MonkeyPatch) -> None:
    announce(LOCAL, "127.0.0.1:8420")
    announce(OTHER, "127.0.0.1:8421")
    assert LOCAL.url in _refusal()
    monkeypatch.setenv("HOLDFAST_URL", OTHER.url)
    assert credentials.find() == OTHER


def test_announcement_of_dead_cluster_is_removed() -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    path = announce(Credentials(LOCAL.url, LOCAL.api_key, ended.pid), "127.0.0.1:8420")
    assert "holdfast up" in _refusal()
    assert not path.exists()


def test_corrupt_announcement_is_ignored() -> None:
    announce(LOCAL, "127.0.0.1:8420").write_bytes(b"{")
    assert "no cluster" in _refusal()


@pytest.mark.parametrize(
    ("variable", "value", "missing"),
    [("HOLDFAST_URL", "holdfast://far:1", "HOLDFAST_API_KEY"), ("HOLDFAST_API_KEY", "hf_far", "HOLDFAST_URL")],
)
def test_url_without_key_or_key_without_url_is_rejected(
    monkeypatch: pytest.MonkeyPatch, variable: str, value: str, missing: str
) -> None:
    announce(LOCAL, "127.0.0.1:8420")
    monkeypatch.setenv(variable, value)
    assert missing in _refusal()


def test_operator_key_from_environment_overrides_local_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    announce(msgspec.structs.replace(LOCAL, operator_key="hf_ruler"), "127.0.0.1:8420")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", "hf_mine")
    assert credentials.find(allow_operator=True).operator_key == "hf_mine"
    monkeypatch.setenv("HOLDFAST_URL", LOCAL.url)
    assert credentials.find(allow_operator=True).operator_key == "hf_mine"


def test_operator_key_is_enough_for_admin_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://far:1")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", "hf_mine")
    found = credentials.find(allow_operator=True)
    assert (found.url, found.operator_key) == ("holdfast://far:1", "hf_mine")
    assert "HOLDFAST_API_KEY" in _refusal()


@pytest.mark.parametrize("command", ["break", "get", "list"])
def test_operator_without_tenant_key_is_told_to_name_the_tenant(
    command: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", f"hf_{'a' * 12}_{'b' * 43}")
    assert run_program([command, "orders/7"]) == Exit.CONFIG
    assert "the operator must name the tenant: pass --tenant ID" in capfd.readouterr().err
