"""Runs a Python program in a subprocess against the test's service."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from tests.sdk.service import KEY

UNTIL = """
import time as _time

def until(condition):
    deadline = _time.monotonic() + 30
    while not condition():
        assert _time.monotonic() < deadline, "the condition did not come true"
        _time.sleep(0.002)
"""
"""Source code that defines ``until(condition)``, to be prepended to a program."""

GEVENT = {
    "patched first": "from gevent import monkey; monkey.patch_all(); import holdfast.sync\n",
    "imported first": "import holdfast.sync; from gevent import monkey; monkey.patch_all()\n",
}
"""Source code that patches the process and imports the SDK, in either order."""


async def output_at(url: str, program: str, key: str = KEY) -> str:
    """Run a program and return its output. In a subprocess, signals reach the main thread and a hang can be ended."""
    environment = {**os.environ, "HOLDFAST_URL": url, "HOLDFAST_API_KEY": key}
    done = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert "Traceback" not in done.stderr, done.stderr[-3000:]
    return done.stdout.strip()


AS_ON_WINDOWS = """
import _signal, asyncio, concurrent.futures.thread, mmap, os, random, select, selectors, signal, socket, ssl, stat
import subprocess, sys, threading, time, unittest.mock

def socketpair(*_):
    with socket.create_server(("127.0.0.1", 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]

def select_sockets(readers, writers, errors, timeout=None, real=select.select):
    for each in (*readers, *writers):
        assert stat.S_ISSOCK(os.fstat(each).st_mode), "Windows can select only sockets"
    return real(readers, writers, errors, timeout)

def not_implemented(*_):
    raise NotImplementedError

socket.socketpair, select.select = socketpair, select_sockets
for name in "add_reader add_writer add_signal_handler create_unix_connection".split():
    setattr(asyncio.SelectorEventLoop, name, not_implemented)
selectors.DefaultSelector = selectors.SelectSelector

KEPT = "SIGABRT SIGFPE SIGILL SIGINT SIGSEGV SIGTERM SIG_DFL SIG_IGN".split()
SIGNALS = [name for name in dir(signal) if name.startswith("SIG") and name not in KEPT]
MISSING = {
    os: "fork register_at_fork getuid geteuid getgid getpgid getpgrp killpg setsid uname fchmod fchown chown wait "
        "WNOHANG O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK sysconf sched_getaffinity pidfd_open".split(),
    select: "poll epoll POLLIN POLLOUT".split(),
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL SO_PEERCRED SO_REUSEPORT TCP_KEEPIDLE TCP_KEEPINTVL TCP_KEEPCNT "
        "TCP_USER_TIMEOUT".split(),
    time: [name for name in dir(time) if name.lower().startswith("clock_")],
    mmap: "MAP_PRIVATE MAP_ANONYMOUS".split(),
    signal: [*SIGNALS, "pthread_sigmask", "pthread_kill", "setitimer", "alarm", "sigwait"],
    _signal: [*SIGNALS, "pthread_sigmask"],
}
for module, names in MISSING.items():
    for name in names:
        vars(module).pop(name, None)
for name in "fcntl resource pwd grp termios uvloop".split():
    sys.modules[name] = None
"""
