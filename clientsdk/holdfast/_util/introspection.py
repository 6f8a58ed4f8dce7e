"""Probes of frames, bytecode and private attributes, for facts that Python has no public interface for.

The SDK inspects the interpreter only through this module and :mod:`holdfast._client.ownership.probes`. Each probe has a
test in ``tests/sdk/test_introspection.py`` that fails if Python or a library changes what the probe reads.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
from opcode import opmap
from pathlib import Path
from types import FrameType
from typing import Any, Final

from .place import Place

get_frame: Final = sys._getframe
thread_frames: Final = sys._current_frames

_WRAPPER_FILES: Final = (f"{Path(__file__).parents[1]}{os.sep}", contextlib.ExitStack.close.__code__.co_filename)
_WITH_OPCODES: Final = frozenset(opmap[name] for name in ("BEFORE_WITH", "LOAD_SPECIAL") if name in opmap)
"""The opcodes with which a ``with`` statement looks up ``__exit__``, before and since Python 3.14."""


def starts_with_statement(frame: FrameType) -> bool:
    """Return whether the frame is looking up ``__exit__`` for a ``with`` statement."""
    return frame.f_code.co_code[frame.f_lasti] in _WITH_OPCODES


def package_of(frame: FrameType) -> str:
    """Return the top-level package of a frame's code. All code that runs in a client counts as ``holdfast``."""
    package = str(frame.f_globals.get("__name__", "")).partition(".")[0]
    return "holdfast" if package in ("holdfast_agent", "holdfast_cli", "holdfast_common") else package


def function_of(frame: FrameType) -> tuple[str, str]:
    """Return the module and the qualified name of a frame's function."""
    return frame.f_globals.get("__name__", ""), frame.f_code.co_qualname


def frames_up_to(frame: FrameType | None) -> list[FrameType]:
    """Return the frames from the start of the thread to ``frame``."""
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def program_stack_level() -> int:
    """Return the ``stacklevel`` with which a warning of the calling function points at the line that called the SDK."""
    level, frame = 1, get_frame(1)
    while frame.f_back is not None and package_of(frame) == "holdfast":
        level, frame = level + 1, frame.f_back
    return level


def program_place(frame: FrameType) -> Place:
    """Return the place of the program's call that has led to ``frame``, through the SDK or an ``ExitStack``."""
    while frame.f_code.co_filename.startswith(_WRAPPER_FILES) and frame.f_back is not None:
        frame = frame.f_back
    return frame.f_code, frame.f_lasti


def is_raw_thread(frame: FrameType) -> bool:
    """Return whether the frame's thread was started neither by ``threading`` nor by the SDK."""
    return package_of(frames_up_to(frame)[0]) not in ("threading", "holdfast")


def is_pool_loop(frame: FrameType) -> bool:
    """Return whether the frame is the main function of a ``ThreadPoolExecutor`` thread."""
    return function_of(frame) == ("concurrent.futures.thread", "_worker")


def pool_queues() -> dict[threading.Thread, Any]:
    """Return the job queue of each live thread pool worker.

    This reads a private table of the standard library. If the table is missing, all workers count as working.
    """
    queues = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", {})
    return {thread: queues[thread] for thread in threading.enumerate() if thread in queues}


def has_ready_callbacks(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop has a callback to run. For loops other than asyncio's own, the result is always True."""
    return bool(getattr(loop, "_ready", True))
