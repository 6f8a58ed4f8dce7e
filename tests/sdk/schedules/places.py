"""Reports the places in the SDK at which CPython can switch threads.

With the GIL, these are the start of a function, the return of a call into C, and the end of a loop's round. Without it,
the start of each line counts too.
"""

from __future__ import annotations

import dis
import sys
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Protocol

HAS_GIL = getattr(sys, "_is_gil_enabled", lambda: True)
_SWITCHING_OPCODES = {code for name, code in dis.opmap.items() if name.startswith("CALL") or "JUMP_BACKWARD" in name}
_SWITCHING_OPCODES -= {dis.opmap["JUMP_BACKWARD_NO_INTERRUPT"]}


def module_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "")


def is_sdk_module(name: str) -> bool:
    return name.startswith("holdfast.") and not name.startswith("holdfast.testing")


def global_tables() -> list[dict]:
    """Return the namespaces of the SDK's modules, and the dictionaries in them."""
    modules = [vars(module) for name, module in list(sys.modules.items()) if is_sdk_module(name)]
    values = (value for module in modules for name, value in module.items() if not name.startswith("__"))
    return modules + [value for value in values if type(value) is dict]


def _key_of(frame: FrameType) -> int:
    """Return a number for an SDK function that is the same in every process, or 0 for other code."""
    module, name = module_of(frame), frame.f_code.co_qualname
    # Whether a cached function runs depends on the earlier programs.
    if not is_sdk_module(module) or hasattr(frame.f_globals.get(name.partition(".")[0]), "cache_info"):
        return 0
    return zlib.crc32(f"{module} {name}".encode())


class Visitor(Protocol):
    def wants(self, key: int) -> bool:
        """Return whether to visit the places of this function."""

    def visit(self, key: int, frame: FrameType, *, is_start: bool) -> None:
        """Act in the thread that has reached a place."""


class _ThreadState(threading.local):
    mutes = 0


class _Stepper:
    """Follows the instructions of one call."""

    def __init__(self, tracer: _Tracer, key: int) -> None:
        self._tracer, self._key, self.may_switch = tracer, key, False

    def __call__(self, frame: FrameType, event: str, _: object) -> _Stepper:
        if self.may_switch and event == "opcode" and (visitor := self._tracer.visitor):
            visitor.visit(self._key, frame, is_start=False)
        self.may_switch = event == "opcode" and frame.f_code.co_code[frame.f_lasti] in _SWITCHING_OPCODES
        return self


class _Tracer:
    """The implementation for Python 3.11."""

    def __init__(self) -> None:
        self.visitor: Visitor | None = None
        self._thread = _ThreadState()
        self._keys: dict[int, int] = {}
        self._codes: list[CodeType] = []
        """References that keep the ids in ``_keys`` unique."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        gettrace, own, others = sys.gettrace, sys.gettrace(), threading.gettrace()
        sys.gettrace = lambda: None  # Under a debugger the SDK keeps frames alive, which would hide faults.
        threading.settrace(self._trace)
        try:
            yield
        finally:
            sys.gettrace = gettrace
            sys.settrace(own)
            threading.settrace(others)

    def report_to(self, visitor: Visitor | None) -> None:
        self.visitor, self._thread.mutes = visitor, 0
        sys.settrace(visitor and self._trace)

    def mute_thread(self) -> None:
        """Stop the reports from the calling thread until the matching :meth:`unmute_thread`."""
        sys.settrace(None)
        self._thread.mutes += 1

    def unmute_thread(self) -> None:
        self._thread.mutes -= 1
        if self.visitor and not self._thread.mutes:
            sys.settrace(self._trace)

    def _trace(self, frame: FrameType, event: str, _: object) -> _Stepper | None:
        try:
            key = self._keys[id(frame.f_code)]
        except KeyError:
            key = self._keys[id(frame.f_code)] = _key_of(frame)
            self._codes.append(frame.f_code)
        if not key or not (visitor := self.visitor):
            return None
        if (caller := frame.f_back) and type(caller.f_trace) is _Stepper:
            caller.f_trace.may_switch = False
        if not visitor.wants(key):
            return None
        visitor.visit(key, frame, is_start=True)
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return _Stepper(self, key)


class _Monitor:
    """The implementation for Python 3.12 and later."""

    TOOL = 4

    def __init__(self) -> None:
        self._visitor: Visitor | None = None
        self._functions: dict[int, tuple[CodeType, int]] = {}
        """The code and the key of each SDK function that has run, by the id of its code."""
        self._wanted: dict[int, CodeType] = {}
        self._thread = _ThreadState()

    @contextmanager
    def installed(self) -> Iterator[None]:
        monitoring, events = sys.monitoring, sys.monitoring.events
        monitoring.use_tool_id(self.TOOL, __name__)
        monitoring.register_callback(self.TOOL, events.PY_START, self._on_start)
        monitoring.register_callback(self.TOOL, events.JUMP, self._on_jump)
        for event in (events.C_RETURN, events.LINE):
            monitoring.register_callback(self.TOOL, event, lambda *_: self._visit(is_start=False))
        monitoring.set_events(self.TOOL, events.PY_START)
        try:
            yield
        finally:
            monitoring.set_events(self.TOOL, 0)
            monitoring.free_tool_id(self.TOOL)

    def report_to(self, visitor: Visitor | None) -> None:
        self._visitor, self._thread.mutes = visitor, 0
        while self._wanted:
            sys.monitoring.set_local_events(self.TOOL, self._wanted.popitem()[1], 0)

    def mute_thread(self) -> None:
        self._thread.mutes += 1

    def unmute_thread(self) -> None:
        self._thread.mutes -= 1

    def _on_start(self, code: CodeType, offset: int) -> object:
        if not (function := self._functions.get(id(code))):
            if not (key := _key_of(sys._getframe(1))):
                return sys.monitoring.DISABLE
            function = self._functions[id(code)] = code, key
        if (visitor := self._visitor) and not self._thread.mutes and visitor.wants(function[1]):
            if id(code) not in self._wanted:
                self._wanted[id(code)], events = code, sys.monitoring.events
                sys.monitoring.set_local_events(
                    self.TOOL, code, events.CALL | (events.JUMP if HAS_GIL() else events.LINE)
                )
            self._visit(is_start=True)
        return None

    def _on_jump(self, code: CodeType, source: int, target: int) -> None:
        if target < source:
            self._visit(is_start=False)

    def _visit(self, *, is_start: bool) -> None:
        if (visitor := self._visitor) and not self._thread.mutes:
            frame = sys._getframe(2)
            visitor.visit(self._functions[id(frame.f_code)][1], frame, is_start=is_start)


Places = _Monitor if sys.version_info >= (3, 12) else _Tracer
