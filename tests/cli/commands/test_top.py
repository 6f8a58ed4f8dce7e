"""Tests the output of ``holdfast top`` during an outage and in a narrow terminal."""

import re
import socket

import pytest
from rich.console import Console

from holdfast import admin
from holdfast_cli.commands import contention
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.requests import ContendedList, ContendedLock, HolderDetail, LockDetail
from tests.support.tenants import TENANT_KEY


def test_router_that_never_responds_gives_timeout_message(monkeypatch, capfd):
    monkeypatch.setitem(admin.connect.__kwdefaults__, "timeout", 0.05)
    monkeypatch.setenv("HOLDFAST_API_KEY", TENANT_KEY)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("HOLDFAST_URL", f"holdfast://127.0.0.1:{silent.getsockname()[1]}")
        assert run_program(["top"]) == 69
    assert "timed out; the router may be cut off" in capfd.readouterr().err


@pytest.mark.parametrize("trouble", ["", "no answer from group 1"])
def test_top_claims_that_there_is_no_contention_only_if_all_groups_responded(trouble, capfd):
    Console().print(contention._screen(ContendedList("shop", [], []), 0, trouble))
    assert ("No client had to wait" in capfd.readouterr().out) == (not trouble)


@pytest.mark.parametrize("width", [32, 45, 60, 80, 120])
def test_narrow_terminal_shows_a_number_whole_or_not_at_all(width, monkeypatch, capfd):
    monkeypatch.setenv("COLUMNS", str(width))
    holder = HolderDetail(1, "exclusive", 1, "", "deploy@build-host.example pid 7654321", 500, 1, "")
    lock = ContendedLock(LockDetail("jobs/" + "x" * 70, 0, 12345, 1, [holder], 0), 23456789, 900, 3456789)
    Console().print(contention._screen(ContendedList("shop", [lock], []), 0, ""))
    shown = capfd.readouterr().out.partition("name")[2]
    numbers = set(re.findall(r"\d+", shown))
    assert {"12345", "7654321"} <= numbers <= {"12345", "23456789", "900", "3456789", "500", "7654321"}
    assert "…" not in shown
