"""Code that the WSGI and ASGI middlewares share: the token header, error responses, and the two kinds of guards."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final, Protocol, runtime_checkable

from holdfast.errors import InvalidArgument
from holdfast.fencing import TokenTooOld, check_token

CHUNK_BYTES: Final = 1 << 16
MEMORY_BYTES_MAX: Final = 1 << 20
"""The most bytes of a request body that are kept in memory."""
_BUFFERED_BYTES_MAX: Final = 1 << 26

_READ_METHODS: Final = {"GET", "HEAD", "OPTIONS"}


@runtime_checkable
class SharableGuard(Protocol):
    """A guard that commits nothing when it exits, so a response can be sent before then. It can be entered
    repeatedly."""

    def share(self) -> None:
        """Admit other blocks with the same token from now on."""

    def check(self) -> None:
        """Raise ``TokenTooOld`` if a caller with a newer token is waiting for this block to end."""


class Refusal(Exception):
    """A response that replaces the application's, in the format of errors in Holdfast's own HTTP API."""

    def __init__(self, status: HTTPStatus, code: str, detail: str) -> None:
        super().__init__(detail)
        self.status = status
        problem = {"code": code, "title": status.phrase, "status": status.value, "detail": detail, "definite": True}
        self.body = json.dumps(problem).encode()
        self.headers = [("Content-Type", "application/problem+json"), ("Content-Length", str(len(self.body)))]
        if status is HTTPStatus.SERVICE_UNAVAILABLE:
            self.headers.append(("Retry-After", "1"))


def refusal_for(error: Refusal | TokenTooOld) -> Refusal:
    return error if isinstance(error, Refusal) else Refusal(HTTPStatus.CONFLICT, "token-too-old", str(error))


@contextmanager
def refusing_if_busy() -> Iterator[None]:
    """Turn a timeout while entering a guard into a 503 response."""
    try:
        yield
    except TimeoutError as error:
        detail = str(error) or "an earlier request still uses the resource: try again"
        raise Refusal(HTTPStatus.SERVICE_UNAVAILABLE, "guard-timeout", detail) from error


def check_body_size(size: int, size_max: int) -> None:
    if size > size_max:
        raise Refusal(HTTPStatus(413), "too-large", f"the request body must be at most {size_max} bytes, got {size}")


def bytes_to_buffer(content_type: str | None) -> int:
    """Return how many bytes of a response to buffer until the guard exits, for a guard that may be a transaction."""
    return 0 if (content_type or "").lower().startswith("text/event-stream") else _BUFFERED_BYTES_MAX


def parse_int_header(header: str | None) -> int | None:
    """Return the value of a header that consists of digits."""
    return int(header) if header and header.isascii() and header.isdigit() and len(header) < 20 else None


def token_of(method: str, header: str | None) -> int | None:
    """Return the request's token, or None for a request that only reads and has none."""
    if header is None and method in _READ_METHODS:
        return None
    token = parse_int_header(header) or 0
    try:
        check_token(token)
    except InvalidArgument:
        sent = "" if header is None else f", got {header[:40]!r}"
        detail = f"send the token of the lock that you hold in the header Holdfast-Token{sent}"
        raise Refusal(HTTPStatus.PRECONDITION_REQUIRED, "token-missing", detail) from None
    return token
