"""The client of the preloaded process: a ``Popen`` that requests a fork instead of starting an interpreter."""

from __future__ import annotations

import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

PR_SET_CHILD_SUBREAPER: Final = 36
ANSWER_BYTES_MAX: Final = 64

HOLDFAST: Final = str(Path(sys.executable).with_name("holdfast"))
MODULES: Final = ("holdfast_shard", "holdfast_router", "holdfast_cli.bench.load")
HOLDERS: Final = tuple(f"tests.system.holders.programs.{name}" for name in ("sdk", "over_http", "over_grpc"))
SCRIPTS: Final = ("loadtests.compare", "loadtests.compare.load", "tests.chaos.worker", *HOLDERS)
"""A fork runs the ``holdfast`` command and these modules (``python -m``). ``SCRIPTS`` are not imported in advance."""

ROOM: Final = "-" * 8192
"""Padding that reserves space for a fork's command line, which must overwrite the original one in place."""

_READ_LATE: Final = ("HOLDFAST_", "PYTEST_", "XDG_STATE_HOME", "TMPDIR", "HOME")
"""Prefixes of variables that are never read at import time. A fork may differ from its parent only in these."""
_READ_EARLY: Final = ("HOLDFAST_PURE_PYTHON", "HOLDFAST_TEST_MUTANT")
"""Variables that match ``_READ_LATE`` but are read at import time, so a fork must not differ in them."""


class Preloaded:
    """A handle to a process that has imported Holdfast in ``environment`` and listens on ``control``."""

    def __init__(self, control: socket.socket, environment: Mapping[str, str]) -> None:
        self._control = control
        self._environment = _early(environment)
        self._lock = threading.Lock()
        self._libc = ctypes.CDLL(None)

    @classmethod
    def start(cls) -> Preloaded:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            theirs.set_inheritable(True)
            words = [sys.executable, str(Path(__file__).with_name("program.py")), str(theirs.fileno()), ROOM]
            quiet = [(os.POSIX_SPAWN_OPEN, stream, os.devnull, os.O_RDWR, 0) for stream in (0, 1)]
            os.posix_spawn(sys.executable, words, os.environ, file_actions=quiet)
        return cls(ours, os.environ)

    def suits(self, environment: Mapping[str, str]) -> bool:
        return _early(environment) == self._environment

    def copy(self, order: dict[str, Any], files: list[int]) -> int:
        """Fork a new process as a child of the calling process, and return its pid."""
        with self._lock:
            # The intermediate parent exits at once, so the new process is adopted by the nearest subreaper: this
            # process.
            self._libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._control, [json.dumps(order).encode()], files)
                number = self._control.recv(ANSWER_BYTES_MAX)
                orphaned = self._control.recv(ANSWER_BYTES_MAX)
            finally:
                self._libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        assert orphaned, "the preloaded process has ended; what it wrote to standard error says why"
        return int(number)


def _early(environment: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in environment.items()
        if name in _READ_EARLY or not name.startswith(_READ_LATE)
    }  # fmt: skip


class Popen(subprocess.Popen):  # type: ignore[type-arg]
    preloaded: Preloaded | None = None
    """The preloaded process, which is started on first use."""
    _starting = threading.Lock()

    def _execute_child(
        self, args: Any, executable: Any, preexec_fn: Any, close_fds: bool, pass_fds: Any, cwd: Any, env: Any,
        startupinfo: Any, creationflags: Any, shell: bool, p2cread: int, p2cwrite: int, c2pread: int, c2pwrite: int,
        errread: int, errwrite: int, restore_signals: bool, gid: Any, gids: Any, uid: Any, umask: int,
        start_new_session: bool, process_group: int,
    ) -> None:  # fmt: skip
        environment = dict(os.environ if env is None else env)
        # ``Guardian.enlist`` is the only ``preexec_fn`` that Holdfast itself uses.
        guardian = preexec_fn.__self__ if getattr(preexec_fn, "__qualname__", "") == "Guardian.enlist" else None
        special = (executable, gid, gids, uid, None if guardian else preexec_fn) != (None,) * 5 or umask >= 0 or shell
        space, words = _without_space(args)
        words = _without_settings(words, environment)
        preloaded = None if special or pass_fds or not _is_ours(words) else self._preloaded_for(environment)
        if preloaded is None:
            super()._execute_child(  # type: ignore[misc]
                args, executable, preexec_fn, close_fds, pass_fds, cwd, env, startupinfo, creationflags, shell,
                p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite, restore_signals, gid, gids, uid, umask,
                start_new_session, process_group,
            )  # fmt: skip
            return
        order = {
            "words": [os.fspath(word) for word in words],
            "space": space,
            "environment": environment,
            "directory": os.path.abspath(cwd or "."),
            "session": start_new_session,
            "group": process_group,
        }
        files = [own if given == -1 else given for own, given in enumerate((p2cread, c2pwrite, errwrite))]
        self.pid = preloaded.copy(order, files + ([guardian._pipe.fileno()] if guardian else []))
        self._child_created = True
        self._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)  # type: ignore[attr-defined]

    @classmethod
    def _preloaded_for(cls, environment: Mapping[str, str]) -> Preloaded | None:
        if "LD_PRELOAD" in environment:  # A fork server that began with the library would suit no later test.
            return None
        with cls._starting:
            if cls.preloaded is None:
                cls.preloaded = Preloaded.start()
        return cls.preloaded if cls.preloaded.suits(environment) else None


def _without_space(words: Any) -> tuple[str, Any]:
    """Split ``ip netns exec NAME`` off a command line, and return the namespace and the remaining command."""
    return (words[3], words[4:]) if isinstance(words, list) and words[:3] == ["ip", "netns", "exec"] else ("", words)


def _without_settings(words: Any, environment: dict[str, str]) -> Any:
    """Strip a leading ``env NAME=VALUE …`` from a command line, and apply the assignments to ``environment``."""
    if not isinstance(words, list) or words[0] != "env":
        return words
    count = next((at for at, word in enumerate(words[1:], 1) if "=" not in str(word)), len(words))
    environment.update(str(word).split("=", 1) for word in words[1:count])
    return words[count:]


def _is_ours(words: Any) -> bool:
    if not isinstance(words, list):
        return False
    return words[0] == HOLDFAST or (words[:2] == [sys.executable, "-m"] and words[2] in MODULES + SCRIPTS)
