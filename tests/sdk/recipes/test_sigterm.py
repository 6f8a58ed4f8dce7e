"""A leader that runs in a subprocess and receives SIGTERM or Ctrl-C."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.testing import fresh_tenant
from tests.sdk.kit.test_isolation import agent_of
from tests.sdk.programs import GEVENT
from tests.support.polling import wait_until
from tests.support.sampling import mostly_long

from .programs import python

pytestmark = [pytest.mark.usefixtures("holdfast_tenant"), pytest.mark.suite("test-integration")]

PRELUDE = """
import asyncio, contextlib, gc, os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import holdfast._transport.exit_handlers, holdfast.sync
signal.signal(signal.SIGINT, signal.default_int_handler)
def ready():
    print(flush=True)
def idle():
    while True:  # Python misses a Ctrl-C that arrives just as a sleep begins until that sleep ends
        time.sleep(0.05)
def work(steps=1):
    for _ in range(steps):
        with open("work", "a") as file:
            file.write("x")
        time.sleep(0.02)
"""
FOR_EVER = 10**9
SLOW_EXIT = "import atexit, time; atexit.register(time.sleep, 0.3)"
"""An exit handler that runs after those of the SDK, while daemon threads still work."""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("work").touch()


def program(source: str, grace: float = 600) -> str:
    return f"{PRELUDE}holdfast._transport.exit_handlers.SIGTERM_GRACE_S = {grace}\n{textwrap.dedent(source)}"


@contextlib.contextmanager
def leader(source: str, grace: float = 600) -> Iterator[subprocess.Popen[bytes]]:
    with python(program(source, grace)) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n", process.communicate()
        yield process


def output_of(source: str) -> list[str]:
    with python(program(source)) as process:
        output, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    return output.decode().split()


def steps_under_successor(process: subprocess.Popen[bytes], number: int) -> int:
    """Send the signal, acquire the leader's lock, and count the work steps that the old leader still performs."""
    with holdfast.sync.connect() as client:
        process.send_signal(number)
        with client.lock("e", wait=30):
            before = os.path.getsize("work")
            process.wait(30)
            return os.path.getsize("work") - before


# With a TTL of ten minutes, a successor leads within a test only if the leader has resigned.

QUIET = {
    "threads": """
        with holdfast.sync.connect().election("e", ttl=600).campaign():
            ready()
            time.sleep(600)
    """,
    "an idle pool": """
        pool = ThreadPoolExecutor()
        with holdfast.sync.connect() as client, client.election("e", ttl=600).campaign():
            pool.submit(work).result()
            ready()
            time.sleep(600)
    """,
    "asyncio": """
        async def main():
            async with holdfast.connect() as client, client.election("e", ttl=600).campaign():
                await asyncio.to_thread(work)
                ready()
                await asyncio.sleep(600)
        asyncio.run(main())
    """,
    "a signal that does not wake the main thread": """
        def take_the_signal():
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            time.sleep(0.2)
            signal.raise_signal(signal.SIGTERM)
            ready()
        with holdfast.sync.connect().election("e", ttl=600).campaign():
            threading.Thread(target=take_the_signal).start()
            time.sleep(600)
    """,
}


@pytest.mark.parametrize("kind", mostly_long(QUIET))
def test_leader_without_busy_threads_resigns_on_sigterm(kind: str) -> None:
    with leader(QUIET[kind]) as process, holdfast.sync.connect() as client:
        if "raise_signal" not in QUIET[kind]:
            process.terminate()
        with client.election("e").campaign(wait=30):
            assert process.communicate(timeout=30) == (b"", b"")
            assert process.returncode == 143


@pytest.mark.long
@pytest.mark.parametrize("order", GEVENT)
def test_leader_under_gevent_resigns_on_sigterm(order: str) -> None:
    pytest.importorskip("gevent")
    with python(GEVENT[order] + program(QUIET["threads"])) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        assert steps_under_successor(process, signal.SIGTERM) == 0
        assert process.returncode == 143


IN_GREENLET = {
    "a plain one": "gevent.spawn(job)",
    "a thread": "threading.Thread(target=job).start()",
    "a pool": "ThreadPoolExecutor().submit(job)",
    "a callback": "c = holdfast.sync.connect(); (x := c.lock('x').acquire()).on_lost(job); c.force_release('x')",
    "the SDK's": "time.sleep(0.2); greenlet.settrace(signal_next_greenlet)",  # The keeper starts during the sleep.
}


@pytest.mark.long
@pytest.mark.parametrize("kind", IN_GREENLET)
def test_sigterm_in_another_greenlet_unwinds_the_main_one_once(kind: str) -> None:
    pytest.importorskip("gevent")
    source = f"""
        import gevent, greenlet
        def job(*_):
            time.sleep(0.2)  # yields to the main greenlet
            signal.raise_signal(signal.SIGTERM)
            while True:
                pass
        def signal_next_greenlet(event, greenlets):
            if isinstance(greenlets[1], gevent.Greenlet):
                greenlet.settrace(None)
                signal.raise_signal(signal.SIGTERM)
        with holdfast.sync.connect().election("e", ttl=600).campaign():
            try:
                {IN_GREENLET[kind]}
                time.sleep(600)  # until the signal
            finally:
                work(3)
    """
    with python(GEVENT["patched first"] + program(source)) as process, holdfast.sync.connect() as client:
        assert process.wait(30) == 143
        with client.lock("e", wait=30):
            assert os.path.getsize("work") == 3


POOL = """
    pool = ThreadPoolExecutor(1)
    with holdfast.sync.connect() as client, client.election("e", ttl={ttl}).campaign():
        jobs = [pool.submit(work) for _ in range({steps})]
        ready()
        idle()
"""
FINITE = {
    "a pool": POOL.format(ttl=600, steps=25),
    "a pool and resign()": """
        leadership = holdfast.sync.connect().election("e", ttl=600).campaign().acquire()
        try:
            ThreadPoolExecutor().submit(work, 25)
            ready()
            idle()
        finally:
            leadership.resign()
    """,
    "a thread that is stopped after the block": """
        stop = threading.Event()
        try:
            with holdfast.sync.connect().election("e", ttl=600).campaign():
                threading.Thread(target=lambda: (stop.wait(), work(25))).start()
                ready()
                idle()
        finally:
            gc.collect()
            stop.set()
    """,
    "a leader in another thread": """
        def lead(campaign):
            with campaign:
                ready()
                stop.wait()
                work(25)
        stop = threading.Event()
        with holdfast.sync.connect() as client:
            try:
                threading.Thread(target=lead, args=[client.election("e", ttl=600).campaign()]).start()
                idle()
            finally:
                stop.set()
    """,
    "asyncio.to_thread": """
        async def main():
            async with holdfast.connect() as client, client.election("e", ttl=600).campaign():
                await asyncio.to_thread(lambda: (ready(), work(25)))
                await asyncio.sleep(600)
        asyncio.run(main())
    """,
    "asyncio.to_thread in another task": """
        async def lead(client):
            async with client.election("e", ttl=600).campaign():
                await asyncio.to_thread(lambda: (ready(), work(25)))
                await asyncio.sleep(600)
        async def main():
            async with holdfast.connect() as client:
                task = asyncio.create_task(lead(client))
                await asyncio.sleep(600)
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", mostly_long(FINITE))
def test_interrupted_leader_resigns_after_its_threads_have_finished(kind: str, number: int) -> None:
    with leader(FINITE[kind]) as process:
        assert steps_under_successor(process, number) == 0
    assert os.path.getsize("work") == 25


FINITE_UNDER_GEVENT = {
    **{kind: source for kind, source in FINITE.items() if "asyncio" not in kind},
    "a leader in a greenlet that is killed": """
        def lead():
            with holdfast.sync.connect().election("e", ttl=600).campaign():
                threading.Thread(target=work, args=[25], daemon=False).start()
                ready()
                time.sleep(600)  # until the kill
        leader = gevent.spawn(lead)
        try:
            idle()
        finally:
            leader.kill()
    """,
    "a leader in a greenlet that is interrupted": """
        def lead():
            with holdfast.sync.connect().election("e", ttl=600).campaign():
                threading.Thread(target=work, args=[25], daemon=False).start()
                ready()
                idle()
        gevent.spawn(lead).join()
    """,
}


@pytest.mark.long
@pytest.mark.parametrize("system_thread", ["", "import gevent; gevent.get_hub().threadpool.apply(int)"], ids=bool)
@pytest.mark.parametrize("kind", FINITE_UNDER_GEVENT)
def test_leader_under_gevent_resigns_on_ctrl_c_after_its_threads_have_finished(kind: str, system_thread: str) -> None:
    pytest.importorskip("gevent")
    interrupt = """
        import gevent
        leading = threading.Event()
        ready = leading.set
        def idle():  # A real signal could arrive in one of the threads, and end only that one.
            leading.wait()
            print(flush=True)
            raise KeyboardInterrupt
    """
    source = program(interrupt) + textwrap.dedent(FINITE_UNDER_GEVENT[kind])
    with python(GEVENT["patched first"] + system_thread + source) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        assert steps_under_successor(process, 0) == 0
    assert os.path.getsize("work") == 25


@pytest.mark.long
def test_leader_whose_own_handler_exits_resigns_after_its_threads_have_finished() -> None:
    with leader("    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))" + FINITE["a pool"]) as process:
        assert steps_under_successor(process, signal.SIGTERM) == 0
        assert process.returncode == 0


@pytest.mark.long
def test_leader_keeps_lock_after_ctrl_c_while_its_pool_drains_long_queue() -> None:
    with leader(POOL.format(ttl=3, steps=500)) as process:
        assert steps_under_successor(process, signal.SIGINT) == 0


@pytest.mark.long
def test_close_after_ctrl_c_keeps_the_lock_and_warns_of_a_thread_that_still_runs() -> None:
    source = """
        import logging
        logging.basicConfig(stream=sys.stdout)
        with holdfast.sync.connect() as client, client.election("e", ttl=600).campaign():
            threading.Thread(target=time.sleep, args=[30]).start()
            ready()
            idle()
    """
    with leader(source) as process, holdfast.sync.connect() as client:
        assert process.stdout is not None
        process.send_signal(signal.SIGINT)
        assert b"closed while threads still run" in process.stdout.readline()
        assert client.get("e").holders


@pytest.mark.long
def test_program_that_survives_ctrl_c_resigns_although_a_thread_never_ends() -> None:
    source = """
        threading.Thread(target=threading.Event().wait).start()
        client = holdfast.sync.connect()
        with contextlib.suppress(KeyboardInterrupt), client.election("e", ttl=2).campaign():
            ready()
            idle()
        time.sleep(600)
    """
    with leader(source) as process, holdfast.sync.connect() as client:
        process.send_signal(signal.SIGINT)
        with client.election("e").campaign(wait=30):
            assert process.poll() is None


ENDLESS = {
    "a pool": POOL.format(ttl=3, steps=10_000),
    "a daemon thread and a slow exit": f"""
        with holdfast.sync.connect() as client, contextlib.suppress(SystemExit), client.election("e", ttl=3).campaign():
            threading.Thread(target=work, args=[{FOR_EVER}], daemon=True).start()
            ready()
            try:
                time.sleep(600)
            finally:
                client.close()
        time.sleep(600)
    """,
    "asyncio with a client that is not closed": f"""
        async def main():
            client = await holdfast.connect()
            async with client.election("e", ttl=3).campaign():
                threading.Thread(target=work, args=[{FOR_EVER}]).start()
                ready()
                await asyncio.sleep(600)
        asyncio.run(main())
    """,
    "a blocked event loop": f"""
        async def main():
            async with holdfast.connect() as client, client.election("e", ttl=3).campaign():
                ready()
                work({FOR_EVER})
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize(
    "kind", [kind if "blocked" in kind else pytest.param(kind, marks=pytest.mark.long) for kind in ENDLESS]
)
def test_leader_whose_work_never_ends_dies_before_its_lease_ends(kind: str) -> None:
    with leader(ENDLESS[kind]) as process:
        assert steps_under_successor(process, signal.SIGTERM) == 0
        assert process.returncode == 143


@pytest.mark.long
@pytest.mark.parametrize("holds", ['election("e", ttl=600).campaign()', 'lock("e", ttl=600)'])
def test_exit_handlers_release_nothing_while_a_daemon_thread_works(holds: str) -> None:
    source = f"""
        def hold():
            with client.{holds}:
                ready()
                work({FOR_EVER})
        client = holdfast.sync.connect()
        client.election("another").campaign()
        threading.Thread(target=hold, daemon=True).start()
        time.sleep(600)
    """
    with python(SLOW_EXIT + program(source)) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        assert steps_under_successor(process, signal.SIGTERM) == 0
        assert process.returncode == 143


WITH_DAEMON = {
    "a closed client": QUIET["an idle pool"],
    "an open client": QUIET["threads"],
    "asyncio": QUIET["asyncio"],
    "another lock of a closed client": """
        with holdfast.sync.connect() as client, client.election("another", ttl=600).campaign():
            lock = client.session(ttl=600).lock("e").acquire()
            ready()
            idle()
    """,
    "an ordinary exit": """
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        async def main():
            return await (await holdfast.connect()).election("e", ttl=600).campaign().acquire()
        leadership = asyncio.run(main())
        ready()
    """,
}


def check_handover_after_exit(kind: str) -> None:
    daemon = f"        threading.Thread(target=work, args=[{FOR_EVER}], daemon=True).start()"
    with python(SLOW_EXIT + program(daemon + WITH_DAEMON[kind])) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        assert steps_under_successor(process, signal.SIGTERM) == 0


SIMILAR_EXITS = [
    pytest.param(kind, marks=[pytest.mark.long, pytest.mark.soak])
    for kind in ("asyncio", "another lock of a closed client")
]


@pytest.mark.parametrize(
    "kind", [*mostly_long(["a closed client", "an open client", "an ordinary exit"]), *SIMILAR_EXITS]
)
def test_leader_with_a_daemon_thread_releases_once_its_process_has_ended(kind: str) -> None:
    check_handover_after_exit(kind)


@pytest.mark.long
@pytest.mark.parametrize("order", GEVENT)
def test_leader_under_gevent_with_a_daemon_thread_releases_once_its_process_has_ended(order: str) -> None:
    pytest.importorskip("gevent")
    source = f"""
        with holdfast.sync.connect() as client, client.election("e", ttl=600).campaign():
            threading.Thread(target=work, args=[{FOR_EVER}], daemon=True).start()
            ready()
            sys.exit()
    """
    with python(GEVENT[order] + program(source)) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        assert steps_under_successor(process, 0) == 0
        assert process.communicate(timeout=30) == (b"", b"")


@pytest.mark.long
def test_release_after_exit_works_over_tls_and_through_an_agent() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), tls=True) as cluster, fresh_tenant(cluster):
        check_handover_after_exit("a closed client")
        with agent_of(cluster.url) as url, mock.patch.dict(os.environ, HOLDFAST_URL=url):
            check_handover_after_exit("a closed client")


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="needs sem_timedwait")
def test_main_process_of_a_container_releases_nothing_while_a_c_call_can_resume() -> None:
    source = """
        import ctypes, holdfast._transport.after_exit
        os.getppid = lambda: 1
        holdfast._transport.after_exit._SENDER = ""  # the shell dies with the container
        semaphore, until = (ctypes.c_long * 8)(), (ctypes.c_long * 2)(int(time.time()) + 600)
        threading.Thread(target=ctypes.CDLL(None).sem_timedwait, args=[semaphore, until], daemon=True).start()
        with holdfast.sync.connect() as client, client.election("e", ttl=600).campaign():
            ready()
            idle()
    """
    with leader(source) as process, holdfast.sync.connect() as client:
        process.terminate()
        assert process.communicate(timeout=30) == (b"", b"")
        assert client.get("e").held


STUCK = {
    "a thread that never ends": ("threading.Thread(target=idle).start(); ready(); idle()", {143}),
    "a C call": ("ready(); waiting.execute('BEGIN EXCLUSIVE')", {143}),
    "a C call that holds the GIL": ("ready(); sum(range(10**15))", {-signal.SIGKILL, 143}),  # 143: not begun yet
}


@pytest.mark.long
@pytest.mark.parametrize("kind", STUCK)
def test_leader_that_cannot_unwind_its_stack_exits_after_the_grace_period(kind: str) -> None:
    statement, codes = STUCK[kind]
    source = f"""
        import sqlite3
        busy, waiting = (sqlite3.connect("db", timeout=600) for _ in range(2))
        busy.execute("BEGIN EXCLUSIVE")
        with holdfast.sync.connect().election("e", ttl=600).campaign():
            {statement}
    """
    with leader(source, grace=1) as process:
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)  # this also gives the blocking call time to start
        process.terminate()
        assert process.wait(30) in codes


@pytest.mark.long
def test_program_that_swallows_system_exit_ends_after_the_grace_period() -> None:
    source = """
        client = holdfast.sync.connect()
        while True:
            with contextlib.suppress(SystemExit), client.election("e", ttl=600).campaign():
                ready()
                time.sleep(600)
    """
    with leader(source, grace=0.5) as process:
        process.terminate()
        assert process.wait(30) == 143


@pytest.mark.long
def test_sigterm_kills_forked_children_without_affecting_parent() -> None:
    source = """
        import multiprocessing
        holdfast._transport.exit_handlers.SIGTERM_GRACE_S = 0
        with holdfast.sync.connect().election("e").campaign() as leadership:
            for _ in range(10):
                child = multiprocessing.get_context("fork").Process(target=sum, args=[range(10**10)])
                child.start()
                child.terminate()
                child.join()
                print(child.exitcode)
            if os.fork() == 0:
                os._exit(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)
            print(os.waitstatus_to_exitcode(os.wait()[1]), leadership.held)
    """
    assert output_of(source) == ["-15"] * 10 + ["1", "True"]


@pytest.mark.long
def test_forked_child_that_campaigns_resigns_on_sigterm() -> None:
    source = """
        campaign = holdfast.sync.connect().election("e", ttl=600).campaign()
        if os.fork() == 0:
            with campaign:
                signal.raise_signal(signal.SIGTERM)
        print(os.waitstatus_to_exitcode(os.wait()[1]))
    """
    assert output_of(source) == ["143"]
    with holdfast.sync.connect() as client:
        assert client.election("e").leader() is None


@pytest.mark.long
def test_sigterm_handler_installed_after_campaign_disables_exit_deadline() -> None:
    source = """
        holdfast._transport.exit_handlers.SIGTERM_GRACE_S = 0
        async def main():
            loop, got = asyncio.get_running_loop(), asyncio.Queue()
            loop.add_signal_handler(signal.SIGUSR1, got.put_nowait, "USR1")
            async with holdfast.connect() as client, client.election("e").campaign():
                signal.raise_signal(signal.SIGUSR1)
                print(await got.get())
                loop.add_signal_handler(signal.SIGTERM, got.put_nowait, "TERM")
                signal.raise_signal(signal.SIGTERM)
                print(await got.get())
                await asyncio.sleep(0.2)  # time for a deadline to strike
        asyncio.run(main())
    """
    assert output_of(source) == ["USR1", "TERM"]


@pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="needs /proc")
def test_watchdog_shell_exits_with_leader_process() -> None:
    def shell_exists() -> bool:
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if f"holdfast-sigterm\0{process.pid}\0".encode() in path.read_bytes():
                    return True
        return False

    with leader(QUIET["threads"]) as process:
        assert shell_exists()
    wait_until(lambda: not shell_exists(), "the shell has ended")


@pytest.mark.long
def test_program_that_replaces_itself_after_sigterm_is_not_killed() -> None:
    source = """
        try:
            with holdfast.sync.connect().election("e").campaign():
                ready()
                idle()
        finally:
            os.execvp("sleep", ["sleep", "5"])  # longer than the shell waits
    """
    with leader(source, grace=2) as process:
        process.terminate()
        assert process.wait(30) == 0


@pytest.mark.long
def test_handler_that_is_installed_after_the_campaign_may_shut_down_slowly() -> None:
    source = """
        with holdfast.sync.connect() as client, client.election("e").campaign():
            signal.signal(signal.SIGTERM, lambda *_: (time.sleep(3), sys.exit(0)))
            ready()
            idle()
    """
    with leader(source, grace=0) as process:
        process.terminate()
        assert process.wait(30) == 0
