"""Tests that files reject late writes, wherever a holder is paused."""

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
from tests.sdk.fencing.file_store import Total, Unfenced
from tests.sdk.fencing.pauses import RUNS, wrong_totals


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "total"


def test_paused_holder_corrupts_only_unfenced_data(path: Path) -> None:
    assert wrong_totals(Total(path)) == 0
    assert wrong_totals(Unfenced(path)) == RUNS


def test_token_survives_removal_of_file(path: Path) -> None:
    files.write(path, b"one", 2**62)
    files.remove(path, 2**62)
    files.remove(path, 2**62)
    with pytest.raises(TokenTooOld, match=rf"token 7 is too old for '{path}', which has seen {2**62}: .* Acquire it"):
        files.write(path, b"late", 7)
    assert not path.exists()


def test_symlink_shares_guard_with_its_target(path: Path) -> None:
    link = path.with_name("link")
    link.symlink_to(path)
    files.write(link, "new", 5)
    assert link.is_symlink()
    with pytest.raises(TokenTooOld):
        files.write(path, "late", 4)
    assert path.read_text() == "new"


def test_write_keeps_mode_and_leaves_no_temporary_file(path: Path) -> None:
    path.write_text("old")
    path.chmod(0o640)
    files.write(path, "new", 1)
    with pytest.raises(TypeError):
        files.write(path, 7, 1)  # type: ignore[arg-type]
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o640)
    assert sorted(os.listdir(path.parent)) == [".total.fence", "total"]


def test_directory_guard_allows_writes_inside_directory(tmp_path: Path) -> None:
    reports = tmp_path / "reports"
    reports.mkdir()
    with files.guard(reports, 3):
        files.write(reports / "one", "1", 3)
        files.write(reports / "one", "2", 3)
    with pytest.raises(TokenTooOld), files.guard(reports, 2):
        raise AssertionError
    assert sorted(os.listdir(reports)) == [".one.fence", "one"]


def test_write_inside_guard_of_same_file_succeeds(path: Path) -> None:
    with files.guard(path, 3):
        files.write(path, "new", 3)
        with pytest.raises(TokenTooOld):
            files.write(path, "late", 2)
    files.write(path, "newer", 4)
    assert path.read_text() == "newer"


def test_next_holder_waits_for_write_in_progress(path: Path) -> None:
    """The holders run in different processes, because the kernel's lock works between processes."""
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


async def test_concurrent_tasks_enter_guard_one_at_a_time(path: Path) -> None:
    inside = 0

    async def enter() -> None:
        nonlocal inside
        async with files.guard(path, 1):
            inside += 1
            await asyncio.to_thread(files.write, path, "new", 1)  # it does not wait for the block around it
            assert inside == 1
            inside -= 1

    await asyncio.gather(*(enter() for _ in range(10)))


async def test_cancelled_wait_does_not_keep_guard(path: Path) -> None:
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


def test_task_started_inside_a_guard_keeps_the_guard_after_the_with_block_ends(path: Path) -> None:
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


def test_guard_file_zeroed_by_power_failure_counts_as_no_token(path: Path) -> None:
    guard = path.with_name(".total.fence")
    for left in (b"", b"\0" * 21):
        guard.write_bytes(left)
        files.write(path, "new", 1)
        assert int(guard.read_bytes()) == 1
    guard.write_bytes(b"something else")
    with pytest.raises(ValueError, match=r"\.total\.fence holds no fencing token: write the newest one of"):
        files.write(path, "new", 1)


@pytest.mark.parametrize("token", [0, -1, 2**63, None, "7", True, 7.0])
def test_invalid_token_is_rejected(path: Path, token: int) -> None:
    with pytest.raises(holdfast.InvalidArgument, match="a fencing token must be an int from 1 to 2"):
        files.write(path, "new", token)
    assert not path.exists()


def test_root_directory_cannot_be_guarded() -> None:
    with pytest.raises(holdfast.InvalidArgument, match="name a file or directory below it"):
        files.guard("/", 1)
