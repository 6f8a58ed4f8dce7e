"""A fork server that imports Holdfast's servers and commands once and runs each requested one in a fork.

Usage: ``program.py DESCRIPTOR ROOM``. DESCRIPTOR is the socket on which requests arrive. ROOM is padding that reserves
space for the command lines of the forks. The server exits when the other end of the socket is closed.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NoReturn

import popen  # found because the script's directory is first on sys.path

MODULES: Final = (
    "holdfast_shard.__main__",
    "holdfast_router.__main__",
    "holdfast_cli.bench.load",
    "holdfast_cli.program",
    "holdfast.cluster.certificates",
)
ORDER_BYTES_MAX: Final = 1 << 20
PR_SET_DUMPABLE: Final = 4
CLONE_NEWNET: Final = 0x40000000
STARTING: Final = ("up", "bench")
"""The commands that start other Holdfast processes."""


def load() -> None:
    for name in MODULES:
        importlib.import_module(name)
    # Load the modules that commands import lazily. The output goes to /dev/null.
    sys.modules["holdfast_cli.program"].run_program(["--help"])
    # Keep the garbage collector of each fork away from these objects, so that their memory stays shared.
    gc.collect()
    gc.freeze()
    threads = os.listdir("/proc/self/task")
    assert len(threads) == 1, f"a process with {len(threads)} threads cannot be copied"


def serve(control: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork for each request. Return only in the new process, with the request and its file descriptors."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    while True:
        data, files, _, _ = socket.recv_fds(control, ORDER_BYTES_MAX, 4)
        if not data:
            os._exit(0)
        between = os.fork()
        if not between:
            made = os.fork()
            if not made:
                control.close()
                return json.loads(data), files
            control.send(b"%d" % made)
            os._exit(0)
        os.waitpid(between, 0)
        control.send(b"orphaned")
        for file in files:
            os.close(file)


def become(order: dict[str, Any], files: list[int]) -> Callable[[], int | None]:
    """Apply the requested session, streams, directory and environment, and return the function to run."""
    if order["session"]:
        os.setsid()
    elif order["group"] != -1:
        os.setpgid(0, order["group"])
    if order["space"]:
        _enter(Path("/run/netns", order["space"]))
    for guardian in files[3:]:
        os.write(guardian, b"add %d\n" % os.getpid())  # as Guardian.enlist does
    for stream, file in enumerate(files[:3]):
        os.dup2(file, stream)
    for file in files:
        os.close(file)
    _reopen_streams()
    os.chdir(order["directory"])
    os.environ.clear()
    os.environ.update(order["environment"])
    time.tzset()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    return _run(order["words"])


def _enter(space: Path) -> None:
    """Enter a network namespace, like ``ip netns exec``."""
    with space.open("rb") as file:
        failed = ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET)
    if failed:
        raise OSError(ctypes.get_errno(), f"cannot enter {space}")


def _reopen_streams() -> None:
    def opened(stream: int, mode: str, old: Any, buffering: int = -1) -> Any:
        return open(stream, mode, buffering, encoding=old.encoding, errors=old.errors, closefd=False)

    sys.stdin = sys.__stdin__ = opened(0, "r", sys.__stdin__)  # type: ignore[misc]
    sys.stdout = sys.__stdout__ = opened(1, "w", sys.__stdout__)  # type: ignore[misc]
    sys.stderr = sys.__stderr__ = opened(2, "w", sys.__stderr__, 1)  # type: ignore[misc]


def _run(words: list[str]) -> Callable[[], int | None]:
    if words[1:2] == ["-m"]:
        _show(words)
        name = words[2]
        sys.path[0] = os.getcwd()
        if name in popen.SCRIPTS:
            sys.argv = words[2:]
            _offer_copies()
            return lambda: runpy.run_module(name, run_name="__main__", alter_sys=True) and None
        module = sys.modules.get(f"{name}.__main__") or sys.modules[name]
        sys.argv = [str(module.__file__), *words[3:]]
        main: Callable[[], int | None] = module.main
        return main
    _show([sys.executable, *words])
    sys.argv = words
    sys.path[0] = str(Path(words[0]).parent)
    os.execv = _execute
    if words[1:2] and words[1] in STARTING:
        _offer_copies()
    return importlib.import_module("holdfast.cli").main  # type: ignore[no-any-return]


def _execute(program: Any, words: Any) -> NoReturn:
    """Replace ``os.execv``, so that a command that executes a server runs it in the current process."""
    assert program == sys.executable, program
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)
    raise SystemExit(_run(words)())


def _offer_copies() -> None:
    """Give this process its own fork server for the processes that it starts."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork():
        theirs.close()
        popen.Popen.preloaded = popen.Preloaded(ours, os.environ)
        subprocess.Popen = popen.Popen  # type: ignore[misc]
        return
    ours.close()
    nothing = os.open(os.devnull, os.O_RDWR)
    for stream in range(3):
        os.dup2(nothing, stream)
    os.close(nothing)
    _show(["preloaded"])
    sys.exit(become(*serve(theirs))())


def _show(words: list[str]) -> None:
    """Overwrite the command line that ``/proc`` and ``ps`` show for this process."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    begin, end = int(fields[45]), int(fields[46])
    text = b"".join(os.fsencode(word) + b"\0" for word in words)
    ctypes.memmove(begin, text[: end - begin - 1].ljust(end - begin, b"\0"), end - begin)


def end_with(code: object) -> NoReturn:
    """Exit like the interpreter, but skip module teardown, which would copy all the shared memory pages."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    if code is not None and not isinstance(code, int):
        print(code, file=sys.stderr)
        code = 1
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
    os._exit((code or 0) & 0xFF)


if __name__ == "__main__":
    load()
    work = become(*serve(socket.socket(fileno=int(sys.argv[1]))))
    try:
        end_with(work())
    except SystemExit as error:
        end_with(error.code)
