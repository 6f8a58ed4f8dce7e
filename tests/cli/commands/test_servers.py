"""Tests that ``holdfast node`` and ``holdfast router`` exec the servers, which parse the arguments."""

from __future__ import annotations

import importlib.util
import os
import sys

import pytest

from holdfast_cli.program import run_program
from holdfast_common.protocol.installation import install_command
from tests.system.integration.running import holdfast


@pytest.mark.parametrize("command", ["router", "node run"])
def test_server_help_shows_holdfast_command_name(command: str) -> None:
    done = holdfast(*command.split(), "--help")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith(f"usage: holdfast {command} ")
    refused = holdfast(*command.split(), "--no-such-option")
    assert refused.returncode == 2
    assert "required" in refused.stderr


def test_arguments_are_passed_to_server_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    def become(_program: str, words: list[str]) -> None:
        became.append(words)
        raise SystemExit

    became: list[list[str]] = []
    monkeypatch.setattr(os, "execv", become)
    arguments = ["--formation=a b", "--http", "", "--cors-origin", "x", "--cors-origin", "y", "--", "--help"]
    with pytest.raises(SystemExit):
        run_program(["router", *arguments])
    assert became == [[sys.executable, "-m", "holdfast_router", *arguments]]


def test_missing_server_dependencies_give_install_hint(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    assert run_program(["node", "run", "--help"]) == 78
    assert install_command("server") in capfd.readouterr().err
    assert run_program(["node", "--help"]) == 0
    assert "remove" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("command", "successor"),
    [
        ("node form --nodes 127.0.0.1:7001 --replicas 1 --out out", "holdfast init"),
        ("node form --help", "holdfast init"),
        ("node replace --node 2 --out out node-1 node-3", "holdfast node run --join"),
        ("restore backup --nodes 127.0.0.1:7001 --out out --closed-for 1m --yes", "holdfast init --from"),
        ("restore --out=out --nodes=127.0.0.1:7001 backup", "holdfast init --from"),
        ("restore backup", "holdfast init --from"),
    ],
)
def test_removed_command_names_its_successor_and_writes_nothing(command, successor, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    assert run_program(command.split()) == 64
    output = capfd.readouterr()
    (line,) = output.err.splitlines()
    assert successor in line
    assert (output.out, list(tmp_path.iterdir())) == ("", [])
