"""Encodes errors as ``application/problem+json`` (RFC 9457)."""

from __future__ import annotations

import math
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from holdfast.errors import HoldfastError, LockLost, QuotaExceeded, SessionLost
from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.redact import safe_message

from ..operations.error_statuses import TYPE_PREFIX, extra_error_fields, problem_of

MEDIA_TYPE = "application/problem+json"


class ProblemDetails(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error response. ``code`` is stable, so programs should use it to tell errors apart. If ``definite`` is true,
    the request certainly changed nothing.

    ``definite`` is false after ``outcome-unknown`` (504), and if the lock was lost immediately after it was granted. It
    is false if an attempt to steal a lock timed out, because the previous holder has lost the lock anyway. It is false
    for ``done``, for an ``offer`` or ``withdraw`` of several names, and for a ``once`` that may have used up its
    window.

    It is false if a request to steal or break a lock has an ``Idempotency-Key``, because an earlier attempt may have
    taken the lock. The same applies to any request with that header that is rejected before its body is read. For any
    other request that you sent several times, ``definite`` describes only the attempt that received the error.

    It is also false if the request was interrupted because its API key became invalid or the router stopped, except for
    reads and for acquires that do not steal the lock.
    """

    type: Annotated[str, Meta(description=f"{TYPE_PREFIX}CODE")]
    code: str
    title: str
    status: int
    detail: str
    definite: bool | UnsetType = UNSET
    retry_after_ms: Annotated[int, Meta(description="The time to wait before retrying.")] | UnsetType = UNSET
    quota: Annotated[str, Meta(description="The name of the exceeded quota.")] | UnsetType = UNSET
    limit: Annotated[int, Meta(description="The limit of the exceeded quota.")] | UnsetType = UNSET
    reason: Annotated[str, Meta(description="The reason why the lock or session was lost.")] | UnsetType = UNSET
    running: Annotated[bool, Meta(description="True if a job is not due because it is running.")] | UnsetType = UNSET
    newest: Annotated[int, Meta(description="The highest token that the gate has accepted.")] | UnsetType = UNSET
    highest_sequence: Annotated[int, Meta(description="The highest number of the grant's saves.")] | UnsetType = UNSET

    @property
    def headers(self) -> dict[str, str]:
        headers = {}
        if self.retry_after_ms is not UNSET:
            headers["retry-after"] = str(max(math.ceil(self.retry_after_ms / 1000), 1))
        if self.status == 401:
            headers["www-authenticate"] = 'Bearer realm="holdfast"'
        return headers


def details_of(error: HoldfastError) -> ProblemDetails:
    problem = problem_of(error)
    quota: str | UnsetType = UNSET
    limit: int | UnsetType = UNSET
    if isinstance(error, QuotaExceeded):
        quota, limit = error.which, error.limit
    elif isinstance(error, Throttled):
        quota, limit = error.quota, error.limit
    retry_after_ms = getattr(error, "retry_after_ms", 0)
    return ProblemDetails(
        type=problem.type,
        code=problem.slug,
        title=problem.title,
        status=problem.http,
        detail=safe_message(str(error)),
        definite=error.definite,
        retry_after_ms=retry_after_ms or (RETRY_MS if problem.http == 503 else UNSET),
        quota=quota,
        limit=limit,
        reason=error.reason.name.lower() if isinstance(error, (LockLost, SessionLost)) else UNSET,
        **extra_error_fields(error),
    )


RETRY_MS = 1000
"""The retry delay for a 503 error that does not specify one. It is roughly the duration of a leader election."""


def plain_problem(status: int, slug: str, title: str, detail: str) -> ProblemDetails:
    """Build the problem details for an HTTP-specific error, such as an unknown path, method or media type."""
    detail = safe_message(detail)
    return ProblemDetails(type=TYPE_PREFIX + slug, code=slug, title=title, status=status, detail=detail, definite=True)
