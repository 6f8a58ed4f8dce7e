"""Owners, groups, modes and extended attributes of fenced files and of their guard files."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from holdfast._util.arguments import warn

_ACL_XATTR: Final = "system.posix_acl_access"
_CONTENT_DEPENDENT_XATTRS: Final = {"security.capability", "security.ima", "security.evm"}
"""The extended attributes that depend on a file's content. An ordinary write would also drop or recompute them."""


def copy_permissions(source: Path, descriptor: int) -> None:
    """Give the file that will replace ``source`` the same owner, group, mode and attributes, as far as allowed."""
    try:
        old = source.stat()
    except FileNotFoundError:
        return
    _set_owner(descriptor, old.st_uid, old.st_gid)
    if sys.platform == "linux" and hasattr(os, "listxattr"):
        with suppress(OSError):
            os.removexattr(descriptor, _ACL_XATTR)  # inherited from the directory
        with suppress(OSError):
            for name in sorted(set(os.listxattr(source)) - _CONTENT_DEPENDENT_XATTRS, key=_ACL_XATTR.__eq__):
                _copy_attribute(source, descriptor, name)  # the ACL comes last, because it may deny further changes
    new, mode = os.fstat(descriptor), stat.S_IMODE(old.st_mode)
    if new.st_uid != old.st_uid:
        mode &= ~stat.S_ISUID
    if new.st_gid != old.st_gid:
        mode &= ~stat.S_ISGID
        if mode >> 3 & 0o7 != mode & 0o7:
            warn(f"{source} loses its group {old.st_gid}: add user {os.geteuid()} to that group to keep it")
    if mode != stat.S_IMODE(new.st_mode):
        os.fchmod(descriptor, mode)


def grant_to_writers(descriptor: int, path: Path, target: Path | None, created: bool) -> None:
    """Let every user who may change ``target``, or replace it in its directory, use the guard file ``path``.

    An existing guard file is changed only if it is this user's own and shuts such users out.
    """
    guard_stat = os.fstat(descriptor)
    if not created and guard_stat.st_uid != os.geteuid():
        return
    templates = [(path.parent, path.parent.stat())]
    if target is not None:
        with suppress(FileNotFoundError):
            templates.insert(0, (target, target.stat()))
    owner = templates[0][1].st_uid
    group_writable = next(
        ((template, status.st_gid) for template, status in templates if _allows_write(status, stat.S_IWGRP)), None
    )
    access = 0o7 if stat.S_ISDIR(guard_stat.st_mode) else 0o6
    wanted_mode = access << 6 | (access << 3 if group_writable else 0)
    if any(_allows_write(status, stat.S_IWOTH) for _, status in templates):
        wanted_mode |= access << 3 | access
    excludes_writers = (
        wanted_mode & ~guard_stat.st_mode
        or guard_stat.st_uid == 0 != owner
        or (group_writable and group_writable[1] != guard_stat.st_gid)
    )
    if not created and not (excludes_writers and _is_only_link(path, guard_stat)):
        return
    _set_owner(descriptor, owner, group_writable[1] if group_writable else templates[0][1].st_gid if created else -1)
    if group_writable:
        if hasattr(os, "getxattr"):
            _copy_attribute(group_writable[0], descriptor, _ACL_XATTR)
        if (
            os.fstat(descriptor).st_gid != group_writable[1]
            and not wanted_mode & stat.S_IWOTH
            and not _has_acl(descriptor)
        ):
            wanted_mode &= ~stat.S_IRWXG  # it would go to another group
    with suppress(OSError):  # some file systems have no modes
        os.fchmod(descriptor, stat.S_IMODE(guard_stat.st_mode) | wanted_mode)


def make_directory(path: Path) -> None:
    """Create a directory for guard files, and its parents, for the users who may write to the directory above."""
    if path.is_dir():
        return
    make_directory(path.parent)
    try:
        path.mkdir()
    except FileExistsError:
        if not path.is_dir():
            raise
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        grant_to_writers(descriptor, path, None, created=True)
    finally:
        os.close(descriptor)


def _allows_write(status: os.stat_result, bit: int) -> bool:
    """Check for write permission.

    A sticky directory such as /tmp does not count, because it does not let users replace each other's files.
    """
    return bool(status.st_mode & bit) and not (stat.S_ISDIR(status.st_mode) and status.st_mode & stat.S_ISVTX)


def _is_only_link(path: Path, status: os.stat_result) -> bool:
    """Return whether ``path`` is the file's only link. The permissions of a file with other links must not be
    widened."""
    return status.st_nlink == 1 and os.path.samestat(status, path.lstat())


def _set_owner(descriptor: int, user: int, group: int) -> None:
    try:
        os.fchown(descriptor, user, group)
    except OSError:  # only root may give a file away
        with suppress(OSError):
            os.fchown(descriptor, -1, group)


def _copy_attribute(source: Path, descriptor: int, name: str) -> None:
    if sys.platform == "linux":
        with suppress(OSError):
            os.setxattr(descriptor, name, os.getxattr(source, name))


def _has_acl(descriptor: int) -> bool:
    try:
        return hasattr(os, "getxattr") and bool(os.getxattr(descriptor, _ACL_XATTR))
    except OSError:
        return False
