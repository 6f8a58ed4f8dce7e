"""Creates the core of an asyncio or blocking transport to the agent."""

from __future__ import annotations

import secrets

from holdfast._transport.api_keys import key_source_of
from holdfast._util.clock import boottime_ms, wall_ms
from holdfast._util.process_id import FORK_MARKER, current_fork_marker
from holdfast.core.agent.client import AgentCore, AgentTransport
from holdfast.core.agent.keys import KeyFileWatcher
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Role
from holdfast_common.protocol.version import SDK, join_software


def create_core(transport: AgentTransport, api_key: str, timeout_s: float) -> AgentCore:
    """Return a core that logs in at the agent with a new identity."""
    keys = key_source_of(api_key)
    hello = Hello(PROTOCOL_VERSION, Role.PROCESS, keys.key, identity=secrets.token_hex(16), agent=join_software(SDK))
    current_fork_marker()
    core = AgentCore(transport, encode(hello), timeout_s * 1000, clock=boottime_ms, wall=wall_ms, process=FORK_MARKER)
    if keys.has_file:
        core.pool.key_file = KeyFileWatcher(keys, core)
    return core
