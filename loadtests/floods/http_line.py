"""A flood's connection for HTTP. It pipelines its requests."""

from __future__ import annotations

import json
from urllib.parse import quote

from .line import NAMES, WATCHED, Line, Markers, Request, Tally, long_names

BATCH_OPERATIONS = 256


class HttpLine(Line):
    def __init__(self, key: str, requests: list[bytes], tally: Tally) -> None:
        super().__init__(key, requests, tally)
        self._markers = Markers(served=(b"HTTP/1.1 2", b"event: loc"), refused=(b"HTTP/1.1 4", b"HTTP/1.1 5"))

    @staticmethod
    def encode(request: Request, key: str) -> list[bytes]:
        if request is Request.WATCH:
            return [encode_request(f"GET /v1/watch?name={quote(WATCHED)}", key)]
        if request is Request.LARGE_READ:
            operations = [{"op": "get", "name": name} for name in long_names(BATCH_OPERATIONS)]
            return [encode_request("POST /v1/batch", key, json.dumps({"operations": operations}))]
        return [_read(name, key) for name in NAMES]

    def _greeting(self) -> bytes:
        """Return a read, because the router limits the connections that have not sent a key."""
        return _read(NAMES[0], self._key)

    def _count(self, data: bytes) -> tuple[int, int]:
        return self._markers.count(data)


def _read(name: str, key: str) -> bytes:
    return encode_request("POST /v1/get", key, f'{{"name": "{name}"}}')


def encode_request(target: str, key: str, body: str = "") -> bytes:
    headers = f"Host: localhost\r\nAuthorization: Bearer {key}\r\nContent-Type: application/json\r\n"
    return f"{target} HTTP/1.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode()
