"""Each process of a job receives a signal once, whichever processes its sender has signalled."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
import time
from signal import SIGHUP, SIGINT, SIGTERM, SIGUSR1

import psutil
import pytest

import holdfast.sync
from tests.cli.job import signal_log
from tests.cli.terminal import Terminal
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="the witness needs /proc"),
    pytest.mark.guarantee,
]

QUIET_S = 0.7
COMMAND = ["--", sys.executable, signal_log.__file__]
ONLY = "--signal-command-only"


class Job:
    def __init__(self, settings, folder, stack):
        self.name = f"test/{unique_text()}"
        self.settings, self.folder, self.stack = settings, folder, stack

    def start(self, *options, verb="lock", terminal=False):
        words = [HOLDFAST, verb, self.name, "--ttl", "60s", "--kill-after", "1m", *options, *COMMAND]
        if terminal:
            shell = self.stack.enter_context(Terminal(f"exec {shlex.join(words)}", self.settings, self.folder))
            self.process = shell.process
        else:
            self.process = subprocess.Popen(words, env=self.settings, cwd=self.folder, start_new_session=True)
            self.stack.enter_context(self.process)
            self.stack.callback(self.process.kill)
        wait_until(lambda: all((self.folder / name).exists() for name in ("command", "worker")), "the job to start")
        self.main = psutil.Process(self.process.pid)
        self.descendants = self.main.children(recursive=True)

    def send(self, number, others=()):
        """Signal ``holdfast`` and ``others``. It is suspended, so that a stall of this test cannot split a signal."""
        self.main.suspend()
        for process in (*reversed(others), self.main):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        self.main.resume()

    def expect(self, **expected):
        def received(name):
            return [int(line.split()[0]) for line in (self.folder / name).read_text().splitlines()]

        wait_until(lambda: all(len(received(name)) >= len(expected[name]) for name in expected), "the signals")
        time.sleep(QUIET_S)
        assert {name: received(name) for name in expected} == expected

    def exit(self, *names):
        for name in names:
            (self.folder / f"{name}.exit").touch()


@pytest.fixture
def job(settings, tmp_path):
    with contextlib.ExitStack() as stack:
        job = Job(settings, tmp_path, stack)
        yield job
        job.exit("command", "worker")
        job.process.wait(20)


@pytest.mark.parametrize("options", [(), (ONLY,), ("--", HOLDFAST, "lock", "inner", "--shared")], ids=len)
def test_signals_to_all_processes_arrive_once_and_a_later_one_is_forwarded(job, options):
    job.start(*options)
    job.send(SIGHUP, job.descendants)
    job.expect(command=[SIGHUP], worker=[SIGHUP])
    job.send(SIGTERM, job.main.children(recursive=True))
    job.expect(command=[SIGHUP, SIGTERM], worker=[SIGHUP, SIGTERM])
    job.send(SIGTERM)
    job.expect(command=[SIGHUP, SIGTERM, SIGTERM])


def test_service_stop_on_a_terminal_arrives_once(job):
    job.start(terminal=True)
    job.send(SIGTERM, job.descendants)
    job.expect(command=[SIGTERM], worker=[SIGTERM])


def test_worker_gets_no_second_signal_when_the_command_exits_at_once(job):
    job.start()
    job.send(SIGTERM, job.descendants)
    job.exit("command")
    job.expect(worker=[SIGTERM])
    assert job.process.poll() is None


def test_signal_to_holdfast_and_its_children_is_forwarded_once(job):
    job.start()
    job.send(SIGTERM, job.main.children())
    job.expect(command=[SIGTERM], worker=[SIGTERM])


def test_signal_is_forwarded_after_killall_cat(job):
    job.start()
    job.send(SIGTERM, [process for process in job.descendants if process.name() == "cat"])
    job.expect(command=[SIGTERM], worker=[SIGTERM])


@pytest.mark.parametrize("verb", ["lock", "steal"])
def test_command_only_spares_the_worker_until_the_command_has_exited(job, verb):
    job.start(ONLY, verb=verb)
    numbers = [SIGHUP, SIGUSR1, SIGTERM]
    for count, number in enumerate(numbers, 1):
        job.send(number)
        job.expect(command=numbers[:count], worker=[])
    job.exit("command")
    job.expect(worker=[SIGTERM])
    assert job.process.poll() is None


def test_command_only_does_not_repeat_ctrl_c(job):
    job.start(ONLY, terminal=True)
    os.killpg(job.process.pid, SIGINT)
    job.expect(command=[SIGINT], worker=[SIGINT])


def test_command_only_still_stops_the_worker_after_a_loss(job, service):
    job.start(ONLY)
    with holdfast.sync.connect(service.url, service.api_key) as client:
        client.force_release(job.name)
    job.expect(command=[SIGTERM], worker=[SIGTERM])
    job.exit("command", "worker")
    assert job.process.wait(20) == 70
