"""Bugs that let a Lua script exceed its limits or affect other tenants."""

from __future__ import annotations

from holdfast.errors import Rejected
from holdfast_router.resp import lua_library
from holdfast_router.resp.replies import Error
from holdfast_router.resp.scripts import ScriptCache

from .mutant import Mutant, Promise, Selection, patch

_TESTS = (Selection(("tests/router/resp/test_lua.py",)),)
_PREPARE, _EVICT_FROM = ScriptCache.prepare, ScriptCache._evict_from
_REDIS_CALL = lua_library._redis_call


def _refusals_as_errors(call):
    try:
        return _REDIS_CALL(call)
    except Rejected as refusal:
        raise Error(str(refusal)) from None


MUTANTS = (
    Mutant(
        "scripts: pcall catches refusals", Promise.REJECTED, patch(lua_library, "_redis_call", _refusals_as_errors),
        _TESTS,
    ),
    Mutant(
        "scripts: a script changes the library of all tenants", Promise.APART,
        patch(lua_library.GLOBALS[b"redis"], "library", ""), _TESTS,
    ),
    Mutant(
        "scripts: tenants share a cache", Promise.APART,
        patch(ScriptCache, "prepare", lambda self, _, argv: _PREPARE(self, 1, argv)), _TESTS,
    ),
    Mutant(
        "scripts: a full cache evicts another tenant's scripts", Promise.APART,
        patch(ScriptCache, "_evict_from", lambda self, _: _EVICT_FROM(self, next(iter(self._tenants)))), _TESTS,
    ),
)  # fmt: skip
