"""Creates the core of an asyncio or blocking transport to the agent."""

from __future__ import annotations

import contextlib
import os
import secrets

from msgspec.structs import replace

from holdfast._transport.api_keys import key_source_of, service_id_of
from holdfast._util.clock import boottime_ms, wall_ms
from holdfast._util.process_id import FORK_MARKER, current_fork_marker
from holdfast.core.agent.client import AgentCore, AgentTransport
from holdfast.core.agent.keys import KeyFileWatcher
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Role, decode_hello
from holdfast_common.protocol.version import SDK, join_software


def create_core(transport: AgentTransport, api_key: str, timeout_s: float) -> AgentCore:
    """Return a core that logs in at the agent with a new identity."""
    keys = key_source_of(api_key)
    hello = Hello(PROTOCOL_VERSION, Role.PROCESS, keys.key, identity=secrets.token_hex(16), agent=join_software(SDK))
    current_fork_marker()
    core = AgentCore(transport, encode(hello), timeout_s * 1000, clock=boottime_ms, wall=wall_ms, process=FORK_MARKER)
    if keys.has_file:
        core.pool.key_file = KeyFileWatcher(keys, core)
    core.pool.service_id = service_id_of(api_key)
    core.pool.identify = _Identity().apply
    return core


class _Identity:
    """Gives each restored copy of a process an identity of its own.

    The agent tells copies apart by their process ids, unless it cannot see their PID namespaces.
    """

    def __init__(self) -> None:
        self._first_namespace = self._namespace = _pid_namespace(0)

    def apply(self, hello: bytes) -> bytes:
        self._namespace = self._first_namespace and _pid_namespace(self._namespace)
        if self._namespace == self._first_namespace:
            return hello
        fields = decode_hello(hello)
        return encode(replace(fields, identity=f"{fields.identity}-{self._namespace}"))


def _pid_namespace(default: int) -> int:
    with contextlib.suppress(OSError):
        return os.stat("/proc/self/ns/pid").st_ino
    return default
