"""A server goes on while its log is not read, and its reader gets whole lines and the number of the others."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import socket
import subprocess
import sys

import pytest

pytestmark = pytest.mark.suite("test-integration")

START = """
import logging, os, sys, warnings
from holdfast_common.servers.logs import capture_native_logs, configure_logs
configure_logs()
log = logging.getLogger("holdfast")
"""
CHANNELS = {"pipe": os.pipe, "socket": lambda: [end.detach() for end in socket.socketpair()], "terminal": pty.openpty}


@contextlib.contextmanager
def running(program, channel="pipe", count=1):
    """Yield the log and the processes that share it, once they have all run the program. They exit when told to."""
    reading, writing = CHANNELS[channel]()
    command = [sys.executable, "-c", f"{START}{program}\nprint(flush=True)\nsys.stdin.read()"]
    with contextlib.ExitStack() as stack:
        log, processes = stack.enter_context(os.fdopen(reading, "rb")), []
        with os.fdopen(writing, "wb"):
            for _ in range(count):
                process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=writing)
                stack.callback(stack.enter_context(process).kill)
                processes.append(process)
            assert all(process.stdout.readline() for process in processes)
            assert os.get_blocking(writing)
        yield log, processes


def read_until_last(log, count=1):
    lines = []
    while count:
        lines.append(json.loads(log.readline()))
        count -= lines[-1]["event"] == "last"
    return lines


@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.parametrize("size", [3000, 100_000])
def test_stalled_reader_gets_the_newest_lines_and_the_number_of_the_others(channel, size):
    count = 6_000_000 // size
    with running(f"for _ in range({count}): log.info('x' * {size})\nlog.info('last')", channel) as (log, _):
        lines = read_until_last(log)
    dropped = sum(line.get("dropped_lines", 0) for line in lines)
    assert dropped
    assert dropped + sum(line["event"] == "x" * size for line in lines) == count


@pytest.mark.parametrize("channel", CHANNELS)
def test_processes_that_share_a_slow_reader_lose_and_mix_no_lines(channel):
    with running("for n in range(20): log.info('x' * 10_000 * n)\nlog.info('last')", channel, 3) as (log, _):
        assert len(read_until_last(log, 3)) == 3 * 21


@pytest.mark.parametrize("channel", ["pipe", "socket"])
@pytest.mark.parametrize("size", [100, 3000])
def test_process_that_is_killed_during_a_stall_cuts_no_short_line(channel, size):
    with running(f"for _ in range(3000): log.info('x' * {size})", channel) as (log, (process,)):
        process.kill()
        process.wait()
        assert log.read().endswith(b"}\n")


def test_slow_reader_of_a_non_blocking_log_gets_every_line():
    program = "os.set_blocking(2, False)\nfor _ in range(100): log.info('x' * 5000)\nlog.info('last')"
    with running(f"{program}\nos.set_blocking(2, True)") as (log, _):
        assert len(read_until_last(log)) == 101


def test_warnings_prints_and_native_libraries_do_not_block_on_a_stalled_log():
    program = "capture_native_logs()\nfor n in range(100):\n"
    program += " warnings.warn(str(n) * 1000); print('y' * 2000, file=sys.stderr, flush=True)\n"
    program += "for n in range(30): os.write(2, b'z' * 999 + b'\\n')"
    with running(program) as (log, _):
        assert b"z" * 999 + b"\n" in log


def test_exit_waits_for_a_slow_reader_and_delivers_the_traceback():
    program = "for _ in range(100): log.info('x' * 5000)\nprint(flush=True)\nraise ValueError('the end')"
    with running(program) as (log, _):
        lines = log.read().splitlines()
    assert (sum(line.startswith(b"{") for line in lines), lines[-1]) == (100, b"ValueError: the end")


def test_exit_does_not_wait_for_ever_for_a_stalled_reader():
    with running("for _ in range(100): log.info('x' * 5000)") as (_, (process,)):
        process.stdin.close()
        assert process.wait(30) == 0


def test_line_is_written_before_a_crash():
    # The longer wait keeps a stall of the machine from failing the test.
    program = "from holdfast_common.servers import log_writer\nlog_writer.WRITE_WAIT_S = 30\n"
    with running(f"{program}print(flush=True)\nlog.info('last')\nos.kill(os.getpid(), 9)") as (log, _):
        assert read_until_last(log)
