"""Asks the kernel whether a process is stopped: by a signal, by a debugger, or in a frozen cgroup."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Final

_STOPPED_STATES: Final = ("T", "t")
_EXITED: Final = "Z"
_FREEZER_FUNCTIONS: Final = ("__refrigerator", "do_freezer_trap", "get_signal")
"""The kernel functions in which cgroup v1 and v2 keep a frozen process, and the caller into which v2's is inlined."""
_V1: Final = "freezer"
_V2: Final = ""
"""The controllers by which ``/proc/PID/cgroup`` names the two hierarchies that can freeze a process."""


@dataclass(frozen=True, slots=True)
class FreezerMount:
    """A mount of a cgroup hierarchy that can freeze processes."""

    controller: str
    root: str
    """The cgroup that is mounted."""
    directory: str


def freezer_mounts() -> list[FreezerMount]:
    mounts = []
    for line in _read("/proc/self/mountinfo").split("\n"):
        if " - cgroup" in line:
            _, _, _, root, directory, *_, kind, _, options = line.split(" ")
            if kind == "cgroup2" or _V1 in options.split(","):
                mounts.append(FreezerMount(_V2 if kind == "cgroup2" else _V1, root, directory))
    return mounts


def is_stopped(pid: int, mounts: list[FreezerMount]) -> bool:
    """Return whether the process is stopped. The result is False if the kernel does not let the agent tell."""
    thread = f"/proc/{pid}"
    if _state_of(thread) == _EXITED:  # The kernel keeps an exited main thread until the other threads have ended.
        thread = next((each for each in glob.iglob(f"{thread}/task/*") if _state_of(each) != _EXITED), thread)
    return (
        _state_of(thread) in _STOPPED_STATES
        or _is_in_frozen_cgroup(pid, thread, mounts)
        # A sidecar sees no cgroup but its own. It may read this file if it has the same user as the process.
        or _read(f"{thread}/wchan").partition(".")[0] in _FREEZER_FUNCTIONS
    )


def _state_of(thread: str) -> str:
    """Return the letter for the state of the thread that has this directory in ``/proc``."""
    return _read(f"{thread}/stat").rpartition(") ")[2][:1]


def _is_in_frozen_cgroup(pid: int, thread: str, mounts: list[FreezerMount]) -> bool:
    for line in _read(f"{thread}/cgroup").split("\n")[:-1]:
        _, controllers, cgroup = line.split(":", 2)
        for mount in mounts:
            if mount.controller in controllers.split(","):
                for directory in _directories_of(cgroup, mount):
                    if _is_frozen(directory, mount) and str(pid) in _read(f"{directory}/cgroup.procs").split():
                        return True
    return False


def _directories_of(cgroup: str, mount: FreezerMount) -> Iterator[str]:
    """Yield the directories of the mount that may be this cgroup.

    The kernel gives both paths relative to the agent's cgroup namespace. In a container, they begin with ``..`` for
    each step out of it, which hides the names of the cgroups that contain the container.
    """
    path, root = PurePath(cgroup), PurePath(mount.root)
    hidden_levels = root.parts.count("..") - path.parts.count("..")
    path, root = PurePath(os.path.normpath(path)), PurePath(os.path.normpath(root))
    if hidden_levels >= 0 and path.is_relative_to(root):
        pattern = "*/" * hidden_levels + glob.escape(str(path.relative_to(root)))
        yield from glob.iglob(f"{glob.escape(mount.directory)}/{pattern}")


def _is_frozen(directory: str, mount: FreezerMount) -> bool:
    """Return whether the cgroup is frozen, by itself or through an ancestor."""
    if mount.controller == _V1:
        return _read(f"{directory}/freezer.state").strip() in ("FREEZING", "FROZEN")
    return "frozen 1" in _read(f"{directory}/cgroup.events")


def _read(path: str) -> str:
    """Return the contents of a kernel file, or an empty string if it is gone or the agent may not read it."""
    try:
        return os.fsdecode(Path(path).read_bytes())
    except OSError:
        return ""
