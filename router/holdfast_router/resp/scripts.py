"""The commands ``EVAL``, ``EVALSHA``, their ``_RO`` forms and ``SCRIPT``, and the scripts that a router keeps."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from ..operations.redis_keys.state import Key
from .arguments import excerpt, integer, is_flush_mode, wrong_arity
from .commands import Context, check
from .lua import RUN_STEPS_MAX, Run
from .lua_parser import Node, Parser
from .lua_values import check_string
from .replies import OK, Error, Refused, Reply

TENANT_SCRIPTS_MAX: Final = 256
CACHE_BYTES_MAX: Final = 64 << 20

_TOKEN_BYTES: Final = 400
"""An upper estimate of the memory that each token of a parsed script takes."""
_SCRIPT_BYTES: Final = 1000
"""An upper estimate of the memory that a script takes besides its tokens."""
_SHA_LENGTH: Final = 40
_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."
_UNSTORED_WRITES: Final = (b"publish", b"lpush")
"""The commands that change no key here, but that Redis refuses in a read-only script."""


@dataclass(frozen=True, slots=True)
class _Script:
    sha: bytes
    statements: list[Node]
    size: int
    mentions_expire: bool


@dataclass(slots=True)
class _Scripts:
    by_sha: dict[bytes, _Script] = field(default_factory=dict)
    """One tenant's scripts, with the least recently used one first."""
    size: int = 0


class ScriptCall:
    """A command that is ready to run. Running it has no effect outside its context, so it can be repeated."""

    def __init__(self) -> None:
        self.outcome: _Script | Refused | Reply = None
        """The script to run, or else the reply or refusal."""
        self.keys: Sequence[bytes] = ()
        """The declared keys. A script may use another key instead, as in Redis."""
        self.argv: Sequence[bytes] = ()
        self.is_read_only = False
        self.parsed_tokens = 0
        """The number of tokens that were parsed for this command, which count toward the tenant's rate."""

    @property
    def mentions_expire(self) -> bool:
        """Whether the script contains the name of a command that sets a TTL."""
        return isinstance(self.outcome, _Script) and self.outcome.mentions_expire

    def run(self, context: Context) -> Reply:
        """Return the reply, and add the steps to the context's key. Raise ``Refused`` to discard the writes."""
        return self.run_with(context.for_script(self.keys).call, context.key, RUN_STEPS_MAX)

    def run_with(self, command: Callable[[list[bytes]], Reply], charged: Key, steps_max: int) -> Reply:
        """Run the script with a function that runs its commands, and add the steps to the key ``charged``."""
        if isinstance(self.outcome, Refused):
            raise self.outcome
        if not isinstance(self.outcome, _Script):
            return self.outcome
        run = Run(partial(_call_read_only, command) if self.is_read_only else command, self.keys, self.argv, steps_max)
        try:
            return run.reply(self.outcome.statements, self.outcome.sha)
        finally:
            charged.lua_steps += run.steps


def _call_read_only(command: Callable[[list[bytes]], Reply], argv: list[bytes]) -> Reply:
    if check(argv, in_script=True).writes or argv[0].lower() in _UNSTORED_WRITES:
        raise Error("ERR Write commands are not allowed from read-only scripts.")
    return command(argv)


class ScriptCache:
    """The parsed scripts of all tenants. When it is full, the tenant that uses the most memory loses scripts."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._tenants: dict[int, _Scripts] = {}
        self._size = 0

    def prepare(self, tenant: int, argv: Sequence[bytes]) -> ScriptCall:
        """Prepare ``EVAL``, ``EVALSHA``, one of their ``_RO`` forms or ``SCRIPT``, whose arity the caller has checked.

        Errors are deferred until the call runs, so that a tenant is also charged for parsing an invalid script.
        """
        call = ScriptCall()
        try:
            prepare = self._run_subcommand if argv[0].lower() == b"script" else self._prepare_eval
            call.outcome = prepare(tenant, argv, call)
        except (Error, Refused) as error:
            call.outcome = error.with_traceback(None)  # Its frames would keep a half-parsed script alive.
        return call

    def _prepare_eval(self, tenant: int, argv: Sequence[bytes], call: ScriptCall) -> _Script:
        name = argv[0].lower()
        is_by_sha, call.is_read_only = name.startswith(b"evalsha"), name.endswith(b"_ro")
        if is_by_sha and len(argv[1]) != _SHA_LENGTH:
            raise Error(_NO_SCRIPT)
        count, arguments = integer(argv[2]), argv[3:]
        if not 0 <= count <= len(arguments):
            raise Error(f"ERR Number of keys can't be {'negative' if count < 0 else 'greater than number of args'}")
        script = self._find(tenant, argv[1]) if is_by_sha else self._load(tenant, argv[1], call)
        if script is None:
            raise Error(_NO_SCRIPT)
        check_string(max(arguments, key=len, default=b""))
        call.keys, call.argv = arguments[:count], arguments[count:]
        return script

    def _run_subcommand(self, tenant: int, argv: Sequence[bytes], call: ScriptCall) -> Reply:
        action, arguments = argv[1].lower(), argv[2:]
        if action == b"load" and len(arguments) == 1:
            return self._load(tenant, arguments[0], call).sha
        if action == b"exists" and arguments:
            return [int(self._find(tenant, sha) is not None) for sha in arguments]
        if action in (b"load", b"exists"):
            raise wrong_arity(b"script|" + action)
        if action != b"flush":
            raise Refused(f"ERR unknown subcommand '{excerpt(argv[1])}'. SCRIPT supports only LOAD, EXISTS and FLUSH.")
        if not is_flush_mode(arguments):
            raise Error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
        self._size -= self._tenants.pop(tenant, _Scripts()).size
        return OK

    def _find(self, tenant: int, sha: bytes) -> _Script | None:
        scripts = self._tenants.get(tenant)
        if scripts is None or (script := scripts.by_sha.pop(sha.lower(), None)) is None:
            return None
        scripts.by_sha[script.sha] = script
        return script

    def _load(self, tenant: int, source: bytes, call: ScriptCall) -> _Script:
        sha = hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
        if script := self._find(tenant, sha):
            return script
        parser = Parser(source)
        try:
            statements = parser.parse()
        finally:
            call.parsed_tokens = parser.tokens
        size = _SCRIPT_BYTES + len(source) + parser.tokens * _TOKEN_BYTES
        script = _Script(sha, statements, size, b"expire" in source.lower())
        scripts = self._tenants.setdefault(tenant, _Scripts())
        scripts.by_sha[sha] = script
        scripts.size += script.size
        self._size += script.size
        if len(scripts.by_sha) > TENANT_SCRIPTS_MAX:
            self._evict_from(tenant)
        while self._size > self._bytes_max:
            self._evict_from(max(self._tenants, key=lambda each: self._tenants[each].size))
        return script

    def _evict_from(self, tenant: int) -> None:
        scripts = self._tenants[tenant]
        size = scripts.by_sha.pop(next(iter(scripts.by_sha))).size
        scripts.size -= size
        self._size -= size
        if not scripts.by_sha:
            del self._tenants[tenant]
