"""The messages with which a server reports its start to systemd."""

import asyncio
import socket

import pytest

from holdfast_common.servers import systemd
from holdfast_common.servers.systemd import CLUSTER_DOWN_CHECKS, INCOMPLETE_CHECKS, report_start

NOT_READY, RUNNING = "STATUS=Not ready: behind", "READY=1\nSTATUS=Running"


@pytest.fixture
def manager(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # The absolute path may be too long for a socket.
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.setattr(systemd, "CHECK_S", 0)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        manager.setblocking(False)
        yield manager


@pytest.mark.parametrize(
    ("down", "messages"),
    [
        ([], [RUNNING]),
        (([True] * (CLUSTER_DOWN_CHECKS - 1) + [False]) * 3, [NOT_READY, RUNNING]),
        ([True] * CLUSTER_DOWN_CHECKS, [NOT_READY, "READY=1\nSTATUS=Waiting for the cluster: behind", RUNNING]),
    ],
)
async def test_start_ends_when_the_server_is_ready_or_the_cluster_stays_down(manager, down, messages):
    checks = list(down)
    await report_start(lambda: asyncio.sleep(0, "behind" if checks else ""), checks.pop)
    assert [manager.recv(4096).decode() for _ in messages] == messages


async def test_start_that_has_ended_does_not_fail_when_a_process_gives_up(manager):
    checks, failures = [False] * INCOMPLETE_CHECKS + [True] * CLUSTER_DOWN_CHECKS, []
    await report_start(
        lambda: asyncio.sleep(0, "behind" if checks else ""),
        checks.pop,
        is_incomplete=lambda: not any(checks),
        fail_start=failures.append,
    )
    assert not failures
    assert [manager.recv(4096) for _ in range(4)][-1] == b"READY=1\nSTATUS=Incomplete: behind"


async def test_closed_socket_causes_only_a_warning(manager, caplog):
    manager.close()
    await report_start(lambda: asyncio.sleep(0, ""), bool)
    assert "cannot notify systemd" in caplog.text
