"""Fuzzes the Lua parser and interpreter. Every script must end with a reply or a refusal, within its limits."""

from __future__ import annotations

from contextlib import suppress

from holdfast_router.operations.key_state import STRING, Key, KeyState
from holdfast_router.resp.commands import Context
from holdfast_router.resp.lua import RUN_STEPS_MAX
from holdfast_router.resp.protocol import encode
from holdfast_router.resp.replies import Refused
from holdfast_router.resp.scripts import ScriptCache


def lua_script(data: bytes) -> None:
    """Parse the bytes as a script, and run it on a free key and on a held one."""
    call = ScriptCache().prepare(1, [b"EVAL", data, b"1", b"key", b"me", b"30000"])
    for state in (KeyState(), KeyState(STRING, b"me", 1000)):
        key = Key(state)
        with suppress(Refused):
            encode(call.run(Context(key, 0)), 2)
        assert key.steps <= RUN_STEPS_MAX
