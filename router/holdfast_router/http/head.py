"""Reads the head of an HTTP request: its headers, its client and its API key."""

from __future__ import annotations

from typing import Final

from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.types import Receive, Scope

from holdfast.errors import Unauthenticated

from .exchange import EXCHANGE, Exchange

_JSON: Final = "application/json"


class Request:
    __slots__ = ("_headers", "params", "receive", "scope")

    def __init__(self, scope: Scope, receive: Receive, params: dict[str, str]) -> None:
        """Wrap an ASGI request. ``params`` holds the path parameters, which are still percent-encoded."""
        self.scope = scope
        self.receive = receive
        self.params = params
        # If a header is repeated, its first value is used.
        self._headers: dict[bytes, bytes] = {}
        headers: list[tuple[bytes, bytes]] = scope["headers"]
        for name, value in reversed(headers):
            self._headers[name] = value

    def has_header(self, name: bytes) -> bool:
        """Return whether the request has this header. ``name`` must be in lower case."""
        return name in self._headers

    def header(self, name: bytes, default: str = "") -> str:
        """Return the value of a header, or ``default`` if it is missing."""
        value = self._headers.get(name)
        return default if value is None else value.decode("latin-1")

    def take_json_body(self, bytes_max: int) -> bytes | None:
        """Return the body like :meth:`check_json`, or None if it must be read from ``receive``."""
        if self._headers.get(b"content-encoding", b"identity") != b"identity":
            raise HTTPException(415, "compressed bodies are not supported: send the body uncompressed")
        body = self.exchange.take_whole_body(bytes_max)
        return None if body is None else self.check_json(body)

    def check_json(self, body: bytes) -> bytes:
        """Return the body if it is empty or declared as JSON. Otherwise, raise ``HTTPException``."""
        media = self.header(b"content-type")
        if body and media != _JSON and (media_type := media.partition(";")[0].strip()).lower() != _JSON:
            problem = f"unsupported content type {media_type}" if media_type else "the content type is missing"
            raise HTTPException(415, f"{problem}: send JSON with the header Content-Type: {_JSON}")
        return body

    @property
    def exchange(self) -> Exchange:
        exchange: Exchange = self.scope["state"][EXCHANGE]
        return exchange

    @property
    def address(self) -> str:
        client = self.scope["client"]
        return client[0] if client is not None else ""

    @property
    def scheme(self) -> str:
        """The URL scheme that the client used. A proxy that terminates TLS reports it in ``X-Forwarded-Proto``."""
        return "https" if self.header(b"x-forwarded-proto") == "https" else str(self.scope["scheme"])

    @property
    def query(self) -> QueryParams:
        return QueryParams(self.scope["query_string"])


def api_key_of(request: Request) -> str:
    """Return the API key of a request, or raise ``Unauthenticated`` if it has none."""
    scheme, _, key = request.header(b"authorization").partition(" ")
    if scheme.lower() != "bearer":
        raise Unauthenticated("the API key is missing: send the header Authorization: Bearer hf_...")
    return key.strip()


def may_be_retry(headers: list[tuple[bytes, bytes]]) -> bool:
    """Return whether an unread request may repeat one that has stolen a lock. Its errors are then not definite."""
    return any(name == b"idempotency-key" for name, _ in headers)


def measure_head(scope: Scope) -> tuple[int, int]:
    """Return the size of a request's head, and the number of its ``Host`` headers."""
    headers: list[tuple[bytes, bytes]] = scope["headers"]
    size, hosts = len(scope["raw_path"]) + len(scope["query_string"]), 0
    for name, value in headers:
        size += len(name) + len(value)
        hosts += name == b"host"
    return size, hosts
