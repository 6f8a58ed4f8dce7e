"""Builds HTTP responses, with their headers, from results and errors."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct
from starlette.exceptions import HTTPException
from starlette.types import Receive, Scope, Send

from holdfast.errors import HoldfastError

from ..admission.decision import RATE, RateLimitStatus
from ..operations.requests import LockState
from .connection import EXCHANGE, HEAD_TOO_LARGE, Exchange
from .endpoints import Endpoint
from .problem_details import MEDIA_TYPE, ProblemDetails, details_of, plain_problem
from .request import Request

HEADERS: Final = {"x-content-type-options": "nosniff", "cache-control": "no-store"}
"""The headers that every response carries."""

Fields = Iterable[tuple[bytes, bytes]]


def encoded(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    """Convert headers to the pairs of bytes that ASGI expects."""
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]


def decoded(fields: Fields) -> dict[str, str]:
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in fields}


_ALWAYS: Final = encoded(HEADERS)
_JSON: Final = b"application/json"
_PROBLEM: Final = MEDIA_TYPE.encode()


class Answer:
    """A complete response. Its length is known, so its headers and body are sent in one write."""

    __slots__ = ("_body", "_fields", "_written", "status_code")

    def __init__(self, status: int, body: bytes = b"", media: bytes = _JSON, fields: Fields = ()) -> None:
        self.status_code = status
        self._body = body
        self._written: Callable[[bool], object] | None = None
        self._fields = [*_ALWAYS, *fields]
        if status != 304:
            self._fields += [(b"content-type", media), (b"content-length", b"%d" % len(body))]

    def add(self, fields: Fields) -> None:
        self._fields += fields

    def when_written(self, call: Callable[[bool], object]) -> Answer:
        """Register a callback that is called with True if the client was still connected when the response was sent."""
        self._written = call
        return self

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange: Exchange = scope["state"][EXCHANGE]
        is_told = False
        try:
            # This waits until the client has read the earlier responses.
            await send({"type": "http.response.start", "status": self.status_code, "headers": self._fields})
            is_told = self._written is None or not exchange.is_cut
            await send({"type": "http.response.body", "body": self._body})
        finally:
            if self._written is not None:
                self._written(is_told)


def answer(endpoint: Endpoint, request: Request, answer: Struct, *, replayed: bool = False) -> Answer:
    fields = [(b"idempotent-replayed", b"true")] if replayed else []
    if isinstance(answer, LockState):
        tag = _tag(answer)
        fields.append((b"etag", tag.encode()))
        known = request.field(b"if-none-match")
        # Use weak comparison (RFC 9110, section 13.1.2), which ignores the W/ prefix.
        if known.strip() == "*" or tag.removeprefix("W/") in known:
            return Answer(304, fields=fields)
    return Answer(endpoint.status, msgspec.json.encode(answer), fields=fields)


def rate_limit(status: RateLimitStatus) -> list[tuple[bytes, bytes]]:
    """Return the ``RateLimit`` headers (draft-ietf-httpapi-ratelimit-headers). Their unit is operations."""
    left = f'"{RATE}";r={max(status.remaining, 0)};t={math.ceil(status.reset_s)}'
    return [_policy(status.burst, status.limit), (b"ratelimit", left.encode())]


@lru_cache(1024)
def _policy(burst: int, limit: int) -> tuple[bytes, bytes]:
    window_s = max(math.ceil(burst / limit), 1) if limit else 1
    return b"ratelimit-policy", f'"{RATE}";q={burst};w={window_s}'.encode()


def _tag(state: LockState) -> str:
    """Return a weak ETag for a lock state. It ignores elapsed and remaining times."""
    lasting = [
        [state.name, state.holder_count, state.waiters, state.capacity, state.closed_ms > 0],
        [[one.token, one.mode, one.permits, one.session_id, one.leaving, one.count] for one in state.holders],
    ]
    return f'W/"{blake2b(msgspec.msgpack.encode(lasting), digest_size=12).hexdigest()}"'


def json_of(value: object) -> Answer:
    return Answer(200, msgspec.json.encode(value))


def refused(error: HoldfastError, *, definite: bool = True, replayed: bool = False) -> Answer:
    """Return the error response for ``error``. Pass ``definite=False`` if the request may have had an effect."""
    details = details_of(error)
    if not definite:
        details = msgspec.structs.replace(details, definite=False)
    return problem(details, {"idempotent-replayed": "true"} if replayed else None)


def refused_unread(error: HoldfastError, scope: Scope) -> Answer:
    """Return the error response for a request whose body has not been read.

    A request with an Idempotency-Key may be the retry of a request that has already stolen a lock, so the error cannot
    promise that nothing changed.
    """
    return refused(error, definite=all(name != b"idempotency-key" for name, _ in scope["headers"]))


def problem(details: ProblemDetails, headers: Mapping[str, str] | None = None) -> Answer:
    given = encoded({**details.headers, **(headers or {})})
    return Answer(details.status, msgspec.json.encode(details), _PROBLEM, given)


_SLUGS: Final = {
    404: ("not-found", "There is no such path"),
    405: ("method-not-allowed", "This path does not support the method"),
    408: ("request-timeout", "The request body arrived too slowly"),
    415: ("unsupported-media-type", "The body must be application/json"),
}


CODES: Final = frozenset(slug for slug, _ in _SLUGS.values()) | {HEAD_TOO_LARGE.code, "internal"}
"""The error codes that only the HTTP interface uses."""


def of_http(error: HTTPException) -> Answer:
    """Return the error response for an HTTP-specific error, such as an unknown path."""
    slug, title = _SLUGS[error.status_code]
    return problem(plain_problem(error.status_code, slug, title, error.detail), error.headers)


def unforeseen() -> Answer:
    """Return the 500 response for an unexpected exception. The exception itself is only logged."""
    title = "This request failed unexpectedly"
    detail = "see the router's log; the request may or may not have had an effect"
    details = plain_problem(500, "internal", title, detail)
    return problem(msgspec.structs.replace(details, definite=False))
