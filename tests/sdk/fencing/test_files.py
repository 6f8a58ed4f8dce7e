"""Files refuse late writes, whoever is paused where."""

from __future__ import annotations

import asyncio
import contextvars
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import holdfast
from holdfast.fencing import TokenTooOld, files
from tests.sdk.fencing.pauses import RUNS, wrong_totals


class Total:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_text("0")

    def read(self, token: int) -> int:
        with files.guard(self.path, token):
            return int(self.path.read_text())

    def write(self, value: int, token: int) -> None:
        files.write(self.path, str(value), token)


class Unfenced(Total):
    def read(self, token: int) -> int:
        return int(self.path.read_text())

    def write(self, value: int, token: int) -> None:
        self.path.write_text(str(value))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "total"


def test_a_paused_holder_corrupts_only_what_is_not_fenced(path: Path) -> None:
    assert wrong_totals(Total(path)) == 0
    assert wrong_totals(Unfenced(path)) == RUNS


def test_the_token_outlives_the_file(path: Path) -> None:
    files.write(path, b"one", 2**62)
    files.remove(path, 2**62)
    files.remove(path, 2**62)
    with pytest.raises(TokenTooOld, match=rf"token 7 is too old for '{path}', which has seen {2**62}: .* Acquire it"):
        files.write(path, b"late", 7)
    assert not path.exists()


def test_a_link_leads_to_the_same_guard(path: Path) -> None:
    link = path.with_name("link")
    link.symlink_to(path)
    files.write(link, "new", 5)
    assert link.is_symlink()
    with pytest.raises(TokenTooOld):
        files.write(path, "late", 4)
    assert path.read_text() == "new"


def test_a_write_keeps_the_mode_and_leaves_nothing_else(path: Path) -> None:
    path.write_text("old")
    path.chmod(0o640)
    files.write(path, "new", 1)
    with pytest.raises(TypeError):
        files.write(path, 7, 1)  # type: ignore[arg-type]
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o640)
    assert sorted(os.listdir(path.parent)) == [".total.fence", "total"]


def test_a_guard_of_a_directory_lets_its_holder_write_inside(tmp_path: Path) -> None:
    reports = tmp_path / "reports"
    reports.mkdir()
    with files.guard(reports, 3):
        files.write(reports / "one", "1", 3)
        files.write(reports / "one", "2", 3)
    with pytest.raises(TokenTooOld), files.guard(reports, 2):
        raise AssertionError
    assert sorted(os.listdir(reports)) == [".one.fence", "one"]


def test_a_block_may_write_the_file_that_it_guards(path: Path) -> None:
    with files.guard(path, 3):
        files.write(path, "new", 3)
        with pytest.raises(TokenTooOld):
            files.write(path, "late", 2)
    files.write(path, "newer", 4)
    assert path.read_text() == "newer"


def test_the_next_holder_waits_for_a_write_that_has_begun(path: Path) -> None:
    """In another process, for a lock of the kernel's is between those."""
    program = f"""if True:
        import sys
        from holdfast.fencing import files
        with files.guard({str(path)!r}, 1):
            print("begun", flush=True)
            sys.stdin.readline()
            open({str(path)!r}, "w").write("first")
    """
    first = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert first.stdout is not None
    assert first.stdout.readline() == "begun\n"
    second = threading.Thread(target=files.write, args=(path, "second", 2))
    second.start()
    second.join(0.05)
    assert second.is_alive()
    assert not path.exists()
    first.communicate("go on\n", timeout=20)
    second.join(20)
    assert path.read_text() == "second"


async def test_tasks_take_turns(path: Path) -> None:
    inside = 0

    async def enter() -> None:
        nonlocal inside
        async with files.guard(path, 1):
            inside += 1
            await asyncio.to_thread(files.write, path, "new", 1)  # it does not wait for the block around it
            assert inside == 1
            inside -= 1

    await asyncio.gather(*(enter() for _ in range(10)))


async def test_a_cancelled_wait_keeps_nobody_out(path: Path) -> None:
    async def enter() -> None:
        async with files.guard(path, 1):
            await asyncio.Event().wait()

    tasks = [asyncio.create_task(enter()) for _ in range(20)]
    for passes in range(20):
        await asyncio.sleep(passes % 3 / 1000)
        tasks[passes].cancel()
    ended = await asyncio.gather(*tasks, return_exceptions=True)
    assert {type(each) for each in ended} == {asyncio.CancelledError}
    async with asyncio.timeout(20), files.guard(path, 2):
        pass


def test_what_a_block_has_started_keeps_the_guard_beyond_its_end(path: Path) -> None:
    inner = files.guard(path, 1)
    with files.guard(path, 1):
        context = contextvars.copy_context()
        context.run(inner.__enter__)
    second = threading.Thread(target=files.write, args=(path, "second", 2))
    second.start()
    second.join(0.05)
    assert second.is_alive()
    context.run(inner.__exit__, None, None, None)
    second.join(20)
    assert path.read_text() == "second"


def test_what_a_power_failure_leaves_of_a_new_guard_is_no_token(path: Path) -> None:
    guard = path.with_name(".total.fence")
    for left in (b"", b"\0" * 21):
        guard.write_bytes(left)
        files.write(path, "new", 1)
        assert int(guard.read_bytes()) == 1
    guard.write_bytes(b"something else")
    with pytest.raises(ValueError, match=r"\.total\.fence holds no fencing token: write the newest one of"):
        files.write(path, "new", 1)


@pytest.mark.parametrize("token", [0, -1, 2**63, None, "7", True, 7.0])
def test_what_is_no_token_is_refused(path: Path, token: int) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="a fencing token is an int from 1 to 2"):
        files.write(path, "new", token)
    assert not path.exists()


def test_the_root_has_no_place_for_a_guard() -> None:
    with pytest.raises(holdfast.InvalidArgument, match="name a file or directory below it"):
        files.guard("/", 1)
