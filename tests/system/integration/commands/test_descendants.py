"""After a signal or a loss, ``holdfast lock`` keeps its lock until all descendants of its command have ended."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys

import psutil
import pytest

import holdfast.sync
from tests.cli.processes import gone
from tests.cli.terminal import Terminal
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt orphans"),
    needs("setsid", "timeout", "bash"),
    pytest.mark.guarantee,
]

WORKER = """
trap ': > asked' TERM
echo $$ > pid.part; mv pid.part pid
until [ -e finish ]; do sleep 0.05; done
"""
"""A script that records SIGTERM but keeps working until the test lets it exit."""

SHAPES = {
    "foreground_child": "sh worker; true",
    "timeout": "timeout 100 sh worker; true",
    "new_session": "setsid sh worker & wait",
    # Without exec, dash would miss a SIGINT that arrives while it starts sleep.
    "double_fork": "(setsid env -i sh worker &); exec sleep 100",
    "job_control": "bash -c 'set -m; sh worker & wait'; true",
}
SIDECAR_WITH_ORPHAN = ["sh", "-c", '(until [ -e ready ]; do sleep 0.05; done; sh worker &) & exec "$@"', "-"]


class Scene:
    def __init__(self, settings, client, folder):
        self.name = f"test/{unique_text()}"
        self.settings, self.client, self.folder = settings, client, folder
        self.process = None
        (folder / "worker").write_text(WORKER)

    def start(self, script, *options, prefix=()):
        command = [*prefix, HOLDFAST, "lock", self.name, "--kill-after", "1m", *options, "--", "sh", "-c", script]
        self.process = subprocess.Popen(command, env=self.settings, cwd=self.folder, start_new_session=True)
        return self.worker()

    def worker(self):
        self.wait_for("pid")
        return int((self.folder / "pid").read_text())

    def kill_parent(self, once_it_adopts=None):
        parent = int((self.folder / "parent").read_text())
        if once_it_adopts is not None:
            wait_until(lambda: psutil.Process(once_it_adopts).ppid() == parent, "the worker to be an orphan")
        os.kill(parent, signal.SIGKILL)

    def wait_for(self, file):
        wait_until((self.folder / file).exists, f"the file {file!r}")

    def check_held_until_the_worker_ends(self, worker):
        self.wait_for("asked")
        with pytest.raises(holdfast.LockTimeout):
            self.client.lock(self.name, wait=0.3).acquire()
        assert not gone(worker)
        (self.folder / "finish").touch()
        self.check_next_holder_is_alone(worker)

    def check_next_holder_is_alone(self, worker):
        with self.client.lock(self.name, wait=30):
            assert gone(worker)


@pytest.fixture
def scene(service, settings, tmp_path):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        scene = Scene(settings, client, tmp_path)
        yield scene
        (tmp_path / "finish").touch()
        if scene.process is not None:
            scene.process.kill()
            scene.process.wait()


@pytest.mark.parametrize("shape", SHAPES)
def test_sigterm_reaches_every_descendant_and_the_lock_is_held_until_they_exit(scene, shape):
    worker = scene.start(SHAPES[shape])
    scene.process.terminate()
    scene.check_held_until_the_worker_ends(worker)
    assert scene.process.wait(20) == -signal.SIGTERM


def test_descendant_that_survives_sigterm_is_eventually_killed(scene):
    worker = scene.start(SHAPES["double_fork"], "--kill-after", "200ms")
    scene.process.terminate()
    scene.check_next_holder_is_alone(worker)
    assert scene.process.wait(20) == -signal.SIGTERM


@pytest.mark.long
def test_losing_the_lock_kills_a_descendant_that_is_still_running_after_sigterm(scene):
    worker = scene.start(SHAPES["double_fork"], "--ttl", "3s", "--kill-after", "1h")
    scene.process.terminate()
    scene.wait_for("asked")
    scene.client.force_release(scene.name)
    scene.check_next_holder_is_alone(worker)
    assert scene.process.wait(20) == 70


def test_wrapper_waits_for_descendants_even_if_the_command_exits_before_the_wrapper_sees_sigterm(scene):
    # A service manager signals all processes at once, and the wrapper may be the last to run.
    worker = scene.start("trap 'exit 0' TERM; echo $$ > shell; " + SHAPES["new_session"], "--ttl", "60s")
    shell = int((scene.folder / "shell").read_text())
    scene.process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, scene.process.pid, os.WSTOPPED)
    scene.process.terminate()
    os.kill(shell, signal.SIGTERM)
    wait_until(lambda: not os.path.exists(f"/proc/{shell}"), "the command to be reaped")
    scene.process.send_signal(signal.SIGCONT)
    scene.check_held_until_the_worker_ends(worker)


def test_suspended_descendant_is_resumed_so_that_it_can_handle_sigterm(scene):
    worker = scene.start(SHAPES["new_session"])
    os.kill(worker, signal.SIGSTOP)
    scene.process.terminate()
    scene.check_held_until_the_worker_ends(worker)


def test_process_forked_after_the_signal_is_stopped_and_awaited(scene):
    late = "setsid sh worker & until [ -e pid ]; do sleep 0.05; done; exit 0"
    ready = "echo 0 > pid.part; mv pid.part pid"
    scene.start(f"trap 'rm pid; : > trapped; {late}' TERM; {ready}; while :; do sleep 0.05; done")
    scene.process.terminate()
    scene.wait_for("trapped")
    scene.check_held_until_the_worker_ends(scene.worker())
    assert scene.process.wait(20) == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGUSR1])
def test_descendant_that_ignores_or_misses_the_first_signal_gets_sigterm(scene, number):
    worker = scene.start(SHAPES["new_session"])
    scene.process.send_signal(number)
    scene.check_held_until_the_worker_ends(worker)


def test_descendants_of_a_killed_command_are_stopped_and_awaited(scene):
    worker = scene.start("echo $$ > shell; timeout 100 sh worker; true")
    os.kill(int((scene.folder / "shell").read_text()), signal.SIGKILL)
    scene.check_held_until_the_worker_ends(worker)
    assert scene.process.wait(20) == 128 + signal.SIGKILL


@pytest.mark.parametrize("number", [None, signal.SIGUSR1])
def test_command_that_exits_normally_releases_the_lock_and_leaves_its_daemon_running(scene, number):
    script = "trap ': > end' USR1; (setsid sh worker &); until [ -e end ]; do sleep 0.05; done; exit 0"
    daemon = scene.start(script)
    if number is None:
        (scene.folder / "end").touch()
    else:
        scene.process.send_signal(number)
    assert scene.process.wait(20) == 0
    assert not scene.client.get(scene.name).held
    assert not gone(daemon)
    assert not (scene.folder / "asked").exists()


def test_lost_lock_passes_to_the_next_holder_after_the_descendants_have_cleaned_up(scene):
    worker = scene.start(SHAPES["double_fork"], "--ttl", "60s")
    scene.client.force_release(scene.name)
    scene.check_held_until_the_worker_ends(worker)
    assert scene.process.wait(20) == 70


def test_losing_the_lock_kills_a_descendant_that_ignores_sigterm(scene):
    worker = scene.start(SHAPES["double_fork"], "--ttl", "3s")
    scene.client.force_release(scene.name)
    scene.check_next_holder_is_alone(worker)
    assert scene.process.wait(20) == 70


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_guardian_kills_every_descendant_of_a_killed_or_stopped_wrapper(scene, number):
    worker = scene.start(SHAPES["double_fork"], "--ttl", "3s")
    os.killpg(scene.process.pid, number)
    scene.check_next_holder_is_alone(worker)
    scene.process.send_signal(signal.SIGCONT)
    assert scene.process.wait(20) == (70 if number == signal.SIGSTOP else -number)


@pytest.mark.parametrize("shape", ["timeout", "double_fork"])
def test_job_is_killed_when_the_commands_parent_is_killed(scene, shape):
    worker = scene.start("echo $PPID > parent; " + SHAPES[shape])
    scene.kill_parent(once_it_adopts=worker if shape == "double_fork" else None)
    scene.check_next_holder_is_alone(worker)


def test_job_is_killed_when_the_commands_parent_is_killed_during_the_cleanup(scene):
    worker = scene.start("echo $PPID > parent; " + SHAPES["double_fork"])
    scene.process.send_signal(signal.SIGUSR1)
    scene.wait_for("asked")
    scene.kill_parent()
    scene.check_next_holder_is_alone(worker)


def test_job_on_a_terminal_is_killed_when_all_helper_processes_are_killed(scene):
    script = f"exec holdfast lock {scene.name} -- sh -c '{SHAPES['double_fork']}'"
    with Terminal(script, scene.settings, scene.folder) as shell:
        worker = scene.worker()
        for helper in psutil.Process(shell.process.pid).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                helper.kill()
        scene.check_next_holder_is_alone(worker)
        assert shell.finish() == 128 + signal.SIGKILL


def test_child_that_the_wrapper_inherited_survives_when_the_commands_parent_is_killed(scene):
    prefix = ["sh", "-c", 'sh worker & exec "$@"', "-"]
    sidecar = scene.start("echo $PPID > parent; : > ready; exec sleep 100", prefix=prefix)
    scene.wait_for("ready")
    scene.kill_parent()
    assert scene.process.wait(20) == 128 + signal.SIGKILL
    assert not gone(sidecar)


def test_orphan_of_an_inherited_child_is_not_part_of_the_job(scene):
    orphan = scene.start(": > ready; exec sleep 100", prefix=SIDECAR_WITH_ORPHAN)
    scene.process.terminate()
    assert scene.process.wait(20) == -signal.SIGTERM
    assert not gone(orphan)
    assert not (scene.folder / "asked").exists()


def test_orphan_of_an_inherited_child_does_not_stay_a_zombie(scene):
    orphan = scene.start(": > ready; exec sleep 100", prefix=SIDECAR_WITH_ORPHAN)
    (scene.folder / "finish").touch()
    wait_until(lambda: not psutil.pid_exists(orphan), "the orphan to be reaped")


@pytest.mark.long
def test_child_that_the_wrapper_inherited_is_not_part_of_the_job(scene):
    sidecar = scene.start(": > ready; sleep 100", prefix=["sh", "-c", 'sh worker & exec "$@"', "-"])
    scene.wait_for("ready")
    scene.process.terminate()
    assert scene.process.wait(20) == -signal.SIGTERM
    assert not gone(sidecar)
    assert not (scene.folder / "asked").exists()


@pytest.mark.long
def test_ctrl_c_stops_a_descendant_in_another_session(scene):
    script = f"holdfast lock {scene.name} -- sh -c '{SHAPES['double_fork']}'; true"
    with Terminal(script, scene.settings, scene.folder) as shell:
        worker = scene.worker()
        shell.press(b"\x03")
        scene.check_held_until_the_worker_ends(worker)
        assert shell.finish() == -signal.SIGINT


def why_no_pid_namespace():
    with contextlib.suppress(OSError):
        if subprocess.run(["unshare", "-pf", "--mount-proc", "true"], capture_output=True, check=False).returncode == 0:
            return ""
    return "this user cannot make a PID namespace"


@pytest.mark.long
@needs(why_no_pid_namespace)
def test_first_process_of_a_container_waits_for_descendants(scene):
    scene.start(SHAPES["double_fork"], prefix=["unshare", "-pf", "--mount-proc", "--kill-child"])
    with open(f"/proc/{scene.process.pid}/task/{scene.process.pid}/children") as children:
        first = int(children.read())
    os.kill(first, signal.SIGTERM)
    scene.wait_for("asked")
    assert scene.client.get(scene.name).held
    (scene.folder / "finish").touch()
    assert scene.process.wait(20) == 128 + signal.SIGTERM
    assert not scene.client.get(scene.name).held
