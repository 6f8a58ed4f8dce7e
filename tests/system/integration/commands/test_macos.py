"""A cluster, the command line and the SDK in a Python that imitates macOS. The kernel is still that of Linux."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

LIKE_MACOS = """
import asyncio, ctypes, fcntl, os, resource, select, signal, socket, sys, sysconfig, time, urllib.request

sysconfig.get_config_vars()  # The standard library must load its parts for Linux first.
sys.platform = "darwin"
for module, names in {
    os: "waitid fdatasync pidfd_open memfd_create eventfd pipe2 posix_fallocate posix_fadvise sched_getaffinity "
        "getxattr setxattr listxattr removexattr O_TMPFILE O_PATH O_DIRECT",
    resource: "prlimit",
    select: "epoll POLLRDHUP",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN SIGRTMAX SIGPWR SIGSTKFLT SIGPOLL",
    socket: "SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK TCP_INFO",
    time: "CLOCK_BOOTTIME",
}.items():
    for name in names.split():
        vars(module).pop(name, None)

fcntl.F_FULLFSYNC, real_fcntl, real_fsync = 51, fcntl.fcntl, os.fsync
fcntl.fcntl = lambda fd, command, *rest: real_fsync(fd) if command == 51 else real_fcntl(fd, command, *rest)
os.fsync = lambda fd: sys.exit("fsync is not durable on macOS")
"""
PROGRAM = """
import holdfast.sync
from holdfast.fencing import files

with holdfast.sync.connect(timeout=60) as client, client.lock("report") as lock:
    files.write("report", b"written", lock.token)
"""


@pytest.mark.long
def test_cluster_command_and_fenced_write_work_without_linux_functions(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(LIKE_MACOS)
    holdfast = Path(sys.executable).with_name("holdfast")
    command = [holdfast, "up", "--listen", "127.0.0.1:0", "--", holdfast, "lock", "job", "--", sys.executable]
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "state")}
    ran = subprocess.run(
        [*command, "-c", PROGRAM], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert "Error" not in ran.stderr
    assert (tmp_path / "report").read_bytes() == b"written"
