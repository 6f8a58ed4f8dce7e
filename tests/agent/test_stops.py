"""Real processes that are stopped, traced or frozen while they hold a lock through a real agent."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import holdfast.sync
from holdfast_agent.stops import freezer_mounts, is_stopped
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.seeds import unique_text

pytestmark = pytest.mark.suite("test-integration")

TTL_S = 3
HOLDER = f"""
import ctypes, holdfast.sync, os, sys
lock = holdfast.sync.connect(*sys.argv[1:3], timeout=30).lock(sys.argv[3], ttl={TTL_S}).acquire()
print(os.readlink("/proc/self"), flush=True)
ctypes.PyDLL(None).getchar() if sys.argv[4] == "busy" else sys.stdin.readline()
print(lock.held, flush=True)
"""
WAITERS = f"""
import asyncio, holdfast, holdfast.sync, sys
from concurrent.futures import ThreadPoolExecutor
url, key, name, style = sys.argv[1:]
async def tasks():
    async with holdfast.connect(url, key, held_by="agent") as client, client.lock(name + "/kept", ttl=60) as kept:
        async def work():
            async with client.lock(name, ttl={TTL_S}):
                pass
        await asyncio.gather(*(work() for _ in range(5)))
        assert kept.held
def threads():
    with holdfast.sync.connect(url, key) as client, ThreadPoolExecutor(5) as pool:
        [*pool.map(lambda _: client.lock(name, ttl={TTL_S}).acquire().release(), range(5))]
asyncio.run(tasks()) if style == "tasks" else threads()
"""
FREEZERS = {"v1": ("freezer", "freezer.state", "FROZEN", "THAWED"), "v2": ("", "cgroup.freeze", "1", "0")}


@contextlib.contextmanager
def own_cgroup(version):
    """Create a cgroup below this process's own."""
    controller = FREEZERS[version][0]
    mount = next(each for each in freezer_mounts() if each.controller == controller)
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = next(Path(path) for _, controllers, path in lines if controllers == controller)
    top = Path(mount.directory, own.relative_to(mount.root), f"holdfast-test-{os.getpid()}")
    top.mkdir()
    try:
        yield top
    finally:
        for directory, _, _ in os.walk(top, topdown=False):
            Path(directory).rmdir()


def freezer(version):
    def probe():
        try:
            with own_cgroup(version):
                return ""
        except (OSError, StopIteration, ValueError):
            return f"this user cannot create a cgroup with the {version} freezer"

    return probe


def namespaces():
    result = subprocess.run(["unshare", "--pid", "--cgroup", "--fork", "true"], capture_output=True, check=False)
    return "this user cannot create namespaces" if result.returncode else ""


VERSIONS = [pytest.param(each, marks=needs(freezer(each))) for each in FREEZERS]


def move(pid, cgroup):
    cgroup.mkdir(parents=True, exist_ok=True)
    (cgroup / "cgroup.procs").write_text(str(pid))


@contextlib.contextmanager
def frozen(version, cgroup):
    _, file, freeze, thaw = FREEZERS[version]
    (cgroup / file).write_text(freeze)
    try:
        yield
    finally:
        (cgroup / file).write_text(thaw)


@contextlib.contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class Holder:
    def __init__(self, service, agent, work="idle", prefix=()):
        self.name = f"stops/{unique_text()}"
        self.rival = holdfast.sync.connect(service.url, service.api_key)
        command = [*prefix, sys.executable, "-c", HOLDER, agent.url, agent.key, self.name, work]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = int(self._process.stdout.readline())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with self.rival, self._process:
            self._process.kill()

    def assert_lock_passes_on(self):
        # The tests with a simulated clock check the exact bound. This one allows for a stall of the machine.
        self.rival.lock(self.name, wait=2 * TTL_S + 2).acquire()

    def finish(self):
        """Let the program end, and return whether it still took the lock for held."""
        return {"True\n": True, "False\n": False}[self._process.communicate("\n", timeout=30)[0]]


@pytest.mark.parametrize(
    "prefix",
    [(), pytest.param(("unshare", "--pid", "--kill-child"), marks=needs("unshare", namespaces))],
    ids=["host", "container"],
)
def test_stopped_process_loses_its_lock_and_sees_that_when_it_continues(service, agent, prefix):
    with Holder(service, agent, prefix=prefix) as holder:
        with stopped(holder.pid):
            holder.assert_lock_passes_on()
        assert not holder.finish()


@pytest.mark.long
@pytest.mark.parametrize("style", ["threads", "tasks"])
def test_waiters_of_a_stopped_process_leave_together_and_return_when_it_continues(service, agent, style):
    name = f"stops/{unique_text()}"
    with holdfast.sync.connect(service.url, service.api_key) as rival:
        lock = rival.lock(name).acquire()
        with subprocess.Popen([sys.executable, "-c", WAITERS, agent.url, agent.key, name, style]) as process:
            try:
                wait_until(lambda: rival.get(name).waiters == 5, "the waiters", 30)
                with stopped(process.pid):
                    wait_until(lambda: not rival.get(name).waiters, "an empty queue", 2 * TTL_S + 2)
                lock.release()
                assert process.wait(30) == 0
            finally:
                process.kill()


@pytest.mark.long
def test_stopped_process_loses_its_lock_across_a_reload(service, agent_that_reloads):
    with Holder(service, agent_that_reloads) as holder, stopped(holder.pid):
        agent_that_reloads.reload()
        holder.assert_lock_passes_on()


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_process_in_a_frozen_cgroup_loses_its_lock(service, agent, version):
    with own_cgroup(version) as top, Holder(service, agent) as holder:
        move(holder.pid, top / "pod")
        with frozen(version, top):
            holder.assert_lock_passes_on()
        assert not holder.finish()


@pytest.mark.long
def test_process_in_a_long_call_into_c_keeps_its_lock(service, agent):
    with Holder(service, agent, "busy") as holder:
        time.sleep(3 * TTL_S)
        assert holder.rival.try_lock(holder.name) is None
        assert holder.finish()


def test_process_under_a_debugger_is_stopped():
    trace_me = "import ctypes, signal; ctypes.CDLL(None).ptrace(0, 0, 0, 0); signal.raise_signal(signal.SIGTRAP)"
    with subprocess.Popen([sys.executable, "-c", trace_me]) as process:
        try:
            assert os.WIFSTOPPED(os.waitpid(process.pid, 0)[1])
            assert is_stopped(process.pid, [])
        finally:
            process.kill()
    assert not is_stopped(process.pid, freezer_mounts())


@contextlib.contextmanager
def sleeper(cgroup, command=("sleep", "600")):
    with subprocess.Popen(command) as process:
        try:
            move(process.pid, cgroup)
            yield process.pid
        finally:
            process.kill()


@contextlib.contextmanager
def without_main_thread(cgroup=None):
    program = (
        "import ctypes, sys, threading, time; threading.Thread(target=time.sleep, args=[600]).start()\n"
        "sys.stdin.readline(); ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        try:
            if cgroup:
                move(process.pid, cgroup)
            process.stdin.close()
            wait_until(lambda: ") Z " in Path(f"/proc/{process.pid}/stat").read_text(), "the main thread to exit", 30)
            assert not is_stopped(process.pid, freezer_mounts())
            yield process.pid
        finally:
            process.kill()


def test_process_whose_main_thread_has_exited_is_seen_to_stop():
    with without_main_thread() as pid, stopped(pid):
        wait_until(lambda: is_stopped(pid, []), "the stop to show", 10)


@pytest.mark.parametrize("version", VERSIONS)
def test_process_whose_main_thread_has_exited_is_seen_to_freeze(version):
    with own_cgroup(version) as top, without_main_thread(top) as pid, frozen(version, top):
        wait_until(lambda: is_stopped(pid, freezer_mounts()), "the freeze to show", 10)


@needs("unshare", namespaces)
@pytest.mark.parametrize("version", VERSIONS)
def test_agent_in_a_container_finds_a_frozen_cgroup_in_the_hosts_mount(version):
    # Like the DaemonSet's agent, the check has its own cgroup namespace and may not inspect other users' processes.
    check = (
        "import os, sys; from holdfast_agent.stops import freezer_mounts, is_stopped; os.setuid(65534)\n"
        "print(*(is_stopped(int(pid), freezer_mounts()) for pid in sys.argv[1:]))"
    )
    with own_cgroup(version) as top, sleeper(top / "a" / "app[1]") as paused, sleeper(top / "b" / "app[1]") as running:
        (top / "b" / "agent").mkdir()
        with frozen(version, top / "a"):
            enter = 'echo $$ > "$0/cgroup.procs" && exec unshare --cgroup "$@"'
            command = ["sh", "-c", enter, top / "b" / "agent", sys.executable, "-c", check, str(paused), str(running)]
            assert subprocess.check_output(command, text=True, timeout=60) == "True False\n"


@pytest.mark.parametrize("version", VERSIONS)
def test_sidecar_without_the_hosts_cgroups_sees_a_frozen_process_of_its_user(version):
    # Since Linux 6.1, cgroup v1 freezes most sleeping threads where they are, which does not show.
    command = ("sh", "-c", "while :; do :; done") if version == "v1" else ("sleep", "600")
    with own_cgroup(version) as top, sleeper(top, command) as pid:
        assert not is_stopped(pid, [])
        with frozen(version, top):
            wait_until(lambda: is_stopped(pid, []), "the freeze to show", 10)
