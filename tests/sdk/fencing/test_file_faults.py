"""Fenced files under stopped, killed and forked processes, failing disks, and version 0.4.0."""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import pytest

import holdfast
from holdfast.fencing import TokenTooOld, files
from tests.sdk.fencing.file_steps import CRASHED, DONE, NOT_REACHED, TOO_OLD, die, fail, forked, interrupted, stop
from tests.system.released.checkout import check_out, environment_of

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork.*:DeprecationWarning")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "total").write_text("old")
    return tmp_path / "total"


def stopped_write(path: Path, content: str, token: int, point: int | str = "before replace"):
    return forked(interrupted(partial(files.write, path, content, token), point, stop))


def is_locked(path: Path) -> bool:
    """Try the lock that version 0.4.0 takes."""
    with path.with_name(f".{path.name}.fence").open("r+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@pytest.mark.parametrize("point", ["before write", "before fsync", "before replace"])
def test_successor_revokes_the_write_of_a_stopped_holder(path: Path, point: str) -> None:
    with stopped_write(path, "late", 1, point) as old:
        assert old.wait() is None
        assert is_locked(path)
        with files.guard(path, 2, wait=0):
            assert old.resume() == TOO_OLD
            assert path.read_text() == "old"
            assert is_locked(path)
            files.write(path, "new", 2)
    assert path.read_text() == "new"
    assert sorted(os.listdir(path.parent)) == [".total.fence", "total"]


def test_third_holder_can_write_while_two_earlier_writers_are_stopped(path: Path) -> None:
    with ExitStack() as stack:
        stopped = []
        for token in (1, 2):
            stopped.append(stack.enter_context(stopped_write(path, "late", token)))
            assert stopped[-1].wait() is None
        files.write(path, "new", 3, wait=0)
        files.write(path, "newer", 3, wait=0)
        assert [child.resume() for child in stopped] == [TOO_OLD, TOO_OLD]
    assert path.read_text() == "newer"
    assert sorted(os.listdir(path.parent)) == [".total.fence", "total"]


def test_writer_with_the_same_token_waits_for_a_write_in_progress(path: Path) -> None:
    with stopped_write(path, "first", 1) as first:
        assert first.wait() is None
        with pytest.raises(files.GuardTimeout), files.guard(path, 1, wait=0.02):
            raise AssertionError
        assert first.resume() == DONE
    assert path.read_text() == "first"


@pytest.mark.long
@pytest.mark.parametrize("operation", [partial(files.write, data="late"), files.remove], ids=["write", "remove"])
def test_holder_stopped_at_any_step_never_changes_the_file_after_its_successor(tmp_path: Path, operation) -> None:
    passed = 0
    for point in itertools.count():
        path = tmp_path / str(point)
        path.write_text("old")
        with forked(interrupted(partial(operation, path, token=1), point, stop)) as old:
            if old.wait() == NOT_REACHED:
                break
            with suppress(files.GuardTimeout):  # stopped in the few calls that need the exclusive lock
                files.write(path, "new", 2, wait=0)
                passed += 1
                assert old.resume() in (DONE, TOO_OLD), point
                assert path.read_text() == "new", point
    assert passed > 10


@pytest.mark.long
@pytest.mark.parametrize("interrupt", [die, fail])
@pytest.mark.parametrize("has_guard_file", [False, True])
def test_write_interrupted_at_any_step_leaves_old_or_new_content(tmp_path: Path, interrupt, has_guard_file) -> None:
    seen = set()
    for point in itertools.count():
        path = tmp_path / str(point)
        path.write_text("old")
        path.chmod(0o640)
        if has_guard_file:
            files.write(path, "old", 1)
        with forked(interrupted(partial(files.write, path, "new", 5), point, interrupt)) as writer:
            if writer.wait() == NOT_REACHED:
                break
        seen.add(content := path.read_text())
        assert writer.code != CRASHED, point
        assert content == "new" or (content == "old" and writer.code != DONE), point
        assert path.stat().st_mode & 0o777 == 0o640, point
        if content == "new":
            with pytest.raises(TokenTooOld):
                files.write(path, "late", 4)
        files.write(path, "next", 6, wait=0)
        assert not list(tmp_path.glob(f".{point}.*.new")), point
    assert seen == {"old", "new"}


@pytest.mark.long
def test_processes_that_mix_guards_and_writes_lose_no_update(path: Path) -> None:
    path.write_text("0")
    other = path.with_name("other")

    def count() -> None:
        for _ in range(100):
            with files.guard(path, 1):
                files.write(path, str(int(path.read_text()) + 1), 1)

    def overwrite(first: int) -> None:
        for token in range(first, 400, 3):
            with suppress(TokenTooOld):
                files.write(other, str(token), token)
                with files.guard(other, token):
                    assert other.read_text() == str(token)

    with ExitStack() as stack:
        works = [count, count, count, *(partial(overwrite, first) for first in (1, 2, 3))]
        children = [stack.enter_context(forked(work)) for work in works]
        assert [child.wait() for child in children] == [DONE] * 6
    assert (path.read_text(), other.read_text()) == ("300", "399")


async def test_every_wait_for_a_process_stopped_inside_a_guard_has_a_deadline(path: Path) -> None:
    def hold() -> None:
        with files.guard(path, 1):
            stop()

    with forked(hold) as old:
        assert old.wait() is None
        with pytest.raises(files.GuardTimeout, match=r"still in use after 0\.01 s, so nothing was written"):
            files.write(path, "new", 2, wait=0.01)
        with pytest.raises(TimeoutError):
            files.remove(path, 2, wait=0.01)
        with pytest.raises(holdfast.errors.Rejected):
            async with files.guard(path, 2, wait=0.01):
                raise AssertionError
    assert await asyncio.to_thread(path.read_text) == "old"


@pytest.mark.parametrize("wait", [None, -1, float("inf"), float("nan"), "3", True])
def test_invalid_wait_is_refused(path: Path, wait) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="wait must be a finite, non-negative number of seconds"):
        files.write(path, "new", 1, wait=wait)


async def test_guard_works_while_the_default_executor_is_full(path: Path) -> None:
    loop, done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, done.wait)
    try:
        async with asyncio.timeout(20), files.guard(path, 1):
            assert is_locked(path)
    finally:
        done.set()
    await busy


async def test_asyncio_task_does_not_block_its_event_loop_on_disk_io(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: threads.add(threading.current_thread()))
    async with files.guard(path, 1):
        assert threads
        assert threading.current_thread() not in threads


def test_guard_is_released_if_an_exception_interrupts_the_start_of_its_exit_method(path: Path) -> None:
    def interrupt(frame, event, argument) -> None:
        if frame.f_code is files.Guard.__exit__.__code__:
            raise KeyboardInterrupt

    tracer = sys.gettrace()
    try:
        with pytest.raises(KeyboardInterrupt), files.guard(path, 1):
            sys.settrace(interrupt)
    finally:
        sys.settrace(tracer)
    assert not is_locked(path)


def test_forked_child_that_leaves_the_block_does_not_release_the_guard(path: Path) -> None:
    with ExitStack() as block:
        block.enter_context(files.guard(path, 1))
        with forked(block.close) as child:
            assert child.wait() == DONE
        assert is_locked(path)
    assert not is_locked(path)


def test_forked_child_waits_for_its_parents_guard(path: Path) -> None:
    def write() -> None:
        with pytest.raises(files.GuardTimeout):
            files.write(path, "child", 1, wait=0)

    with files.guard(path, 1), forked(write) as child:
        assert child.wait() == DONE


@pytest.mark.parametrize("uses_exec", [False, True], ids=["fork", "exec"])
def test_child_does_not_keep_the_guard_of_a_killed_parent(path: Path, uses_exec: bool) -> None:
    lifeline, keeps_alive = os.pipe()

    def parent() -> None:
        os.close(keeps_alive)
        with files.guard(path, 1):
            if uses_exec:
                subprocess.Popen(["cat"], stdin=lifeline, close_fds=False).returncode = 0
            elif os.fork() == 0:
                os.read(lifeline, 1)
                os._exit(0)
            die()

    try:
        with forked(parent) as killed:
            killed.wait()
        files.write(path, "new", 2, wait=5)
    finally:
        os.close(keeps_alive)
        os.close(lifeline)


@pytest.mark.long
def test_guards_of_version_0_4_0_and_of_the_current_version_exclude_each_other(path: Path, tmp_path: Path) -> None:
    program = """if True:
        import sys
        from holdfast.fencing import files
        assert not hasattr(files, "GuardTimeout")
        for line in sys.stdin:
            with files.guard(sys.argv[1], int(line)):
                print(open(sys.argv[1]).read(), flush=True)
                sys.stdin.readline()
    """
    environment = environment_of(check_out("b232105", tmp_path / "released"))
    command = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
        print(5, file=old.stdin, flush=True)
        assert old.stdout.readline() == "old\n"
        with pytest.raises(files.GuardTimeout):
            files.write(path, "new", 6, wait=0.05)
        print(file=old.stdin, flush=True)
        with pytest.raises(TokenTooOld):
            files.write(path, "late", 4)
        with stopped_write(path, "new", 6) as writer:
            assert writer.wait() is None
            print(7, file=old.stdin, flush=True)
            assert writer.resume() == DONE
        assert old.stdout.readline() == "new\n"


def test_end_of_a_block_leaves_another_threads_block_on_the_same_guard(path: Path) -> None:
    guard = files.Guard(path.with_name("guard"), "total", 1)
    with ThreadPoolExecutor(1) as thread, ExitStack() as other:
        with guard:
            guard.share()
            thread.submit(other.enter_context, guard).result()
        with pytest.raises(TimeoutError), files.Guard(path.with_name("guard"), "total", 2, wait=0):
            pass
        thread.submit(other.close).result()
