"""A proxy in front of a router's HTTP port that counts the attempts to resume a hold."""

from __future__ import annotations

from tests.support.polling import wait_until
from tests.support.proxy import Proxy

from .scenario import PATIENCE_S


class HoldProxy(Proxy):
    """With ``lose_first``, the proxy closes the first connection instead of forwarding its response."""

    def __init__(self, url, *, lose_first=False):
        super().__init__()
        self._lose_first = lose_first
        self._resuming = set()
        self.dropped_resumes = self.resumed = 0
        self._has_stream = False
        self.url = f"http://127.0.0.1:{self.forward(url.removeprefix('http://'))}"

    def await_stream(self):
        """Wait until the hold has a stream, and count only later resumes."""
        wait_until(lambda: self._has_stream, "the hold's stream", PATIENCE_S)
        self.resumed = 0

    def should_cut(self, connection, data, *, is_request):
        if is_request and b"/v1/hold/resume" in data:
            self._resuming.add(connection)
            self.dropped_resumes += not connection.passes_requests
        elif connection in self._resuming and connection.passes_responses and b"event: kept" in data:
            self._resuming.remove(connection)
            self.resumed += 1
        self._has_stream |= b"event: granted" in data or b"event: kept" in data
        return self._lose_first and not is_request and connection is self.connections[0]
