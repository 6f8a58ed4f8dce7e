"""Passes the new keys in a process's key file on to its agent, which cannot read that file."""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast.core.key_source import KEY_POLL_MS, KeySource
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import decode_hello

from .client import AgentCore

REJECTED_POLL_MS: Final = 2000.0
"""The pause after the agent has rejected a new key."""


class KeyFileWatcher:
    """The :class:`holdfast.core.agent.pool.KeyFile` of one client."""

    def __init__(self, keys: KeySource, core: AgentCore) -> None:
        self._keys = keys
        self._core = core
        self._key = ""
        """The key by which the agent knows this process, or an empty string before the first connection."""
        self.changed_ms = 0.0

    def hellos(self, hello: bytes) -> dict[str, bytes]:
        """Return a copy of the HELLO message for each API key to try, in order."""
        # The known key comes first, because the agent may not have accepted a newer one yet.
        fields, tenant = decode_hello(hello), self._keys.tenant or 0
        keys = [key for key in (self._key, *self._keys.candidates()) if key]
        return {key: encode(msgspec.structs.replace(fields, key=key, key_file_tenant=tenant)) for key in keys}

    def on_accepted(self, key: str, tenant: int) -> None:
        if key != self._key:
            self._keys.accept(key, tenant)
            if not self._key:
                self._core.after(KEY_POLL_MS, self._poll)
            self._key, self.changed_ms = key, self._core.clock()

    async def update(self) -> HoldfastError | None:
        core, key = self._core, self._keys.candidates()[0]
        if key != self._key:
            response = await core.request(AgentMsg.KEY, encode(key), core.clock(), core.timeout_ms)
            if isinstance(response, HoldfastError):
                return response
            self.on_accepted(key, core.tenant)
        return None

    def _poll(self) -> None:
        if self._core.closing:
            return
        if self._keys.candidates()[0] == self._key:
            self._core.after(KEY_POLL_MS, self._poll)
        else:
            self._core.transport.spawn(self._send_key)  # The core's other timers must not wait for the response.

    async def _send_key(self) -> None:
        error = await self.update()
        self._core.after(KEY_POLL_MS if error is None else REJECTED_POLL_MS, self._poll)
