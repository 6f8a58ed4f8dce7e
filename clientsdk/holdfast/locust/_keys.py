"""Provides the API key for each HTTP or gRPC request, so that a load test outlasts a key rotation."""

from __future__ import annotations

import time

from holdfast._transport.api_keys import key_source_of
from holdfast.core.key_source import KEY_POLL_MS


class Bearer:
    """The credentials of a user. A key that came from a file follows that file."""

    def __init__(self, api_key: str) -> None:
        self._source = key_source_of(api_key)
        self._next_read_s = 0.0

    def header(self) -> str:
        """Return the value of the ``Authorization`` header."""
        source = self._source
        if source.has_file and (now_s := time.monotonic()) >= self._next_read_s:
            source.key, self._next_read_s = source.candidates()[0], now_s + KEY_POLL_MS / 1000
        return f"Bearer {source.key}"
