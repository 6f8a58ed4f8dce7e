"""Lets a test freeze the objects of every process that has this folder on its ``PYTHONPATH``, and list its cycles.

On SIGURG, a process writes its frozen garbage to the file ``$GARBAGE_REPORTS/PID``, and then freezes all live objects.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
from collections import Counter, deque
from pathlib import Path
from types import FrameType

unfreeze = gc.unfreeze


def describe(each: object) -> str:
    if isinstance(each, FrameType):
        return f"{each.f_code.co_qualname}()"
    return str(getattr(each, "__qualname__", type(each).__qualname__))


def shortest_cycle(start: int, edges: dict[int, list[int]]) -> list[int]:
    paths, seen = deque([[start]]), set()
    while paths:
        path = paths.popleft()
        for target in edges.get(path[-1], ()):
            if target == start:
                return path
            if target not in seen:
                seen.add(target)
                paths.append([*path, target])
    return []


def describe_cycles(garbage: dict[int, object]) -> str:
    edges = {key: [id(target) for target in gc.get_referents(each)] for key, each in garbage.items()}
    cycles = Counter[str]()
    for key in garbage:
        if cycle := shortest_cycle(key, edges):
            cycles[" > ".join(describe(garbage[member]) for member in cycle)] += 1
        edges.pop(key)
    return "".join(f"{count} x {cycle}\n" for cycle, count in cycles.items())


def report_and_freeze() -> None:
    gc.collect()
    unfreeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    draft = Path(os.environ["GARBAGE_REPORTS"], f"{os.getpid()}.draft")
    draft.write_text(describe_cycles({id(each): each for each in gc.garbage}))
    if gc.garbage:
        gc.garbage.clear()
        gc.collect()
    gc.freeze()
    draft.rename(draft.with_suffix(""))


def on_signal(*_: object) -> None:
    try:
        asyncio.get_running_loop().call_soon_threadsafe(report_and_freeze)
    except RuntimeError:
        report_and_freeze()


gc.unfreeze = lambda: None  # A server's own collections must not hide a cycle.
signal.signal(signal.SIGURG, on_signal)
