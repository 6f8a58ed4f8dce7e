"""Fenced files keep their permissions, and users who may write a file can share it."""

from __future__ import annotations

import os
import stat
import struct
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from holdfast.fencing import files
from tests.sdk.fencing.file_steps import DONE, TOO_OLD, forked, interrupted, stop

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork.*:DeprecationWarning")
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")

GROUP, FIRST, SECOND, STRANGER = 61000, 61001, 61002, 61003
ACL = "system.posix_acl_access"


@pytest.fixture
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name:  # other users cannot reach tmp_path
        yield make(Path(name), 0o775)


def make(path: Path, mode: int, user: int = FIRST) -> Path:
    path.touch()
    os.chown(path, user, GROUP)
    path.chmod(mode)
    return path


def become(user: int, work: Callable[[], object], umask: int = 0o022) -> None:
    os.setgroups([] if user == STRANGER else [GROUP])
    os.setgid(user)
    os.setuid(user)
    os.umask(umask)
    work()


def run_as(user: int, work: Callable[[], object], umask: int = 0o022) -> int | None:
    with forked(partial(become, user, work, umask)) as child:
        return child.wait()


def permissions(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def set_attribute(path: Path, name: str, value: bytes) -> None:
    try:
        os.setxattr(path, name, value)
    except (AttributeError, OSError):
        pytest.skip(f"this file system does not have {name}")


def acl_for(user: int, access: int) -> bytes:
    entries = [(0x01, access, -1), (0x02, access, user), (0x04, 0, -1), (0x10, access, -1), (0x20, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


@as_root
@pytest.mark.parametrize("folder_mode", [0o775, 0o2770], ids=["plain", "setgid"])
@pytest.mark.parametrize("umask", [0o022, 0o077])
def test_two_users_of_one_group_take_turns(folder: Path, folder_mode: int, umask: int) -> None:
    folder.chmod(folder_mode)
    path = make(folder / "report", 0o660)
    for token, user in enumerate((FIRST, SECOND, FIRST), 2):
        assert run_as(user, partial(files.write, path, str(token), token), umask) == DONE
        assert (path.read_text(), permissions(path)) == (str(token), (user, GROUP, 0o660))
    assert run_as(SECOND, partial(files.write, path, "late", 1)) == TOO_OLD
    assert permissions(folder / ".report.fence")[2] & stat.S_IWOTH == 0


@as_root
def test_second_user_revokes_the_write_of_a_stopped_user(folder: Path) -> None:
    path = make(folder / "report", 0o660)
    late = interrupted(partial(files.write, path, "late", 1), "before replace", stop)
    with forked(partial(become, FIRST, late)) as old:
        assert old.wait() is None
        assert run_as(SECOND, partial(files.write, path, "new", 2, wait=0)) == DONE
        assert old.resume() == TOO_OLD
    assert path.read_text() == "new"


@as_root
def test_write_by_root_does_not_change_the_owner_of_the_file_or_its_guard(folder: Path) -> None:
    folder.chmod(0o755)
    path = make(folder / "report", 0o4750)
    files.write(path, "root", 1)
    assert permissions(path) == (FIRST, GROUP, 0o4750)
    assert run_as(FIRST, partial(files.write, path, "owner", 2)) == DONE


@as_root
def test_two_users_share_a_new_directory_of_guards(folder: Path) -> None:
    def serve(token: int) -> None:
        for resource in ("/shared", f"/{token}"):
            with files.guards_in(folder / "state" / "fences")(resource, token):
                pass

    assert [run_as(user, partial(serve, token)) for user, token in ((FIRST, 2), (SECOND, 3))] == [DONE, DONE]
    assert run_as(FIRST, partial(serve, 2)) == TOO_OLD


@as_root
def test_owner_repairs_a_guard_file_of_version_0_4_0(folder: Path) -> None:
    path = make(folder / "report", 0o664)
    make(folder / ".report.fence", 0o644).write_text(f"{5:020}\n")

    def refused() -> None:
        with pytest.raises(PermissionError, match=r"must be able to write the guard file.*\.report\.fence"):
            files.write(path, "new", 6)

    assert run_as(SECOND, refused) == DONE
    assert run_as(FIRST, partial(files.write, path, "new", 5)) == DONE
    assert run_as(SECOND, partial(files.write, path, "new", 6)) == DONE


@as_root
def test_guard_file_in_a_sticky_directory_is_not_opened_to_all(folder: Path) -> None:
    folder.chmod(0o1777)
    assert run_as(FIRST, partial(files.write, folder / "report", "new", 1), 0o027) == DONE
    assert permissions(folder / "report")[2] == permissions(folder / ".report.fence")[2] == 0o640


@as_root
def test_writer_outside_the_group_is_warned(folder: Path) -> None:
    path = make(make(folder, 0o755, STRANGER) / "report", 0o640, STRANGER)

    def write() -> None:
        with pytest.warns(UserWarning, match=f"loses its group {GROUP}"):
            files.write(path, "new", 1)

    assert run_as(STRANGER, write) == DONE


@as_root
def test_user_named_by_an_acl_shares_the_file(folder: Path) -> None:
    path = make(folder / "report", 0o600)
    set_attribute(folder, ACL, acl_for(STRANGER, 7))
    set_attribute(path, ACL, acl_for(STRANGER, 6))
    assert run_as(FIRST, partial(files.write, path, "first", 1)) == DONE
    assert os.getxattr(path, ACL) == acl_for(STRANGER, 6)

    def write() -> None:
        with pytest.warns(UserWarning, match="loses its group"):
            files.write(path, "second", 2)

    assert run_as(STRANGER, write) == DONE


def test_write_keeps_extended_attributes_and_inherits_no_acl(tmp_path: Path) -> None:
    path = tmp_path / "report"
    path.touch()
    set_attribute(path, "user.origin", b"billing")
    set_attribute(tmp_path, "system.posix_acl_default", acl_for(STRANGER, 7))
    files.write(path, "new", 1)
    assert os.getxattr(path, "user.origin") == b"billing"
    assert ACL not in os.listxattr(path)


def test_temporary_copy_of_a_private_file_is_never_readable_by_others(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.touch(0o600)
    with forked(interrupted(partial(files.write, path, "new", 1), "after write", stop)) as writer:
        assert writer.wait() is None
        assert [permissions(draft)[2] for draft in tmp_path.glob(".secret.*.new")] == [0o600]


def test_target_of_a_symlinked_guard_file_keeps_its_mode(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    (tmp_path / "private").touch(0o600)
    (tmp_path / ".report.fence").symlink_to("private")
    files.write(tmp_path / "report", "new", 1)
    assert permissions(tmp_path / "private")[2] == 0o600
