"""The table that maps each error class to its code, title, HTTP status and gRPC status.

The ``slug`` is the stable error code for programs. Titles and messages are for people.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct

from holdfast import errors
from holdfast.errors import HoldfastError
from holdfast.fencing import TokenTooOld
from holdfast_common.protocol.errors import Conflict, Forbidden, NotFound, Throttled

TYPE_PREFIX: Final = "urn:holdfast:error:"


class IdempotencyConflict(errors.Rejected):
    """The Idempotency-Key was already used for a different request."""


class Problem(Struct, frozen=True):
    slug: str
    title: str
    http: int
    grpc: str
    """The name of a ``grpc.StatusCode`` member."""

    @property
    def type(self) -> str:
        return TYPE_PREFIX + self.slug


PROBLEMS: Final[dict[type[HoldfastError], Problem]] = {
    errors.InvalidName: Problem("invalid-name", "The lock name is invalid", 400, "INVALID_ARGUMENT"),
    errors.InvalidLockID: Problem(
        "invalid-lock-id", "The LockID is not valid for this tenant", 400, "INVALID_ARGUMENT"
    ),
    errors.InvalidArgument: Problem("invalid-argument", "An argument is invalid", 400, "INVALID_ARGUMENT"),
    errors.BadMessage: Problem("bad-request", "The request is malformed", 400, "INVALID_ARGUMENT"),
    errors.TooLarge: Problem("too-large", "The request is too large", 413, "INVALID_ARGUMENT"),
    IdempotencyConflict: Problem(
        "idempotency-key-reused", "The Idempotency-Key belongs to another request", 422, "INVALID_ARGUMENT"
    ),
    errors.Unauthenticated: Problem("unauthenticated", "The API key is missing or unknown", 401, "UNAUTHENTICATED"),
    Forbidden: Problem("forbidden", "The API key lacks permission", 403, "PERMISSION_DENIED"),
    NotFound: Problem("not-found", "The resource does not exist", 404, "NOT_FOUND"),
    Conflict: Problem("conflict", "The request conflicts with the current state", 409, "FAILED_PRECONDITION"),
    errors.LockTimeout: Problem("lock-timeout", "The lock could not be acquired in time", 409, "ABORTED"),
    errors.NotDue: Problem("not-due", "The job is running or has already run in this window", 409, "ABORTED"),
    TokenTooOld: Problem("token-too-old", "The gate has accepted a higher token", 409, "FAILED_PRECONDITION"),
    errors.VersionMismatch: Problem("level-too-low", "The cluster must be upgraded first", 409, "FAILED_PRECONDITION"),
    errors.AlreadyHeld: Problem("already-held", "The session already holds this lock", 409, "ALREADY_EXISTS"),
    errors.CapacityMismatch: Problem(
        "capacity-mismatch", "The semaphore has a different capacity", 409, "FAILED_PRECONDITION"
    ),
    errors.NotHeld: Problem("not-held", "The lock is no longer held under this grant", 409, "FAILED_PRECONDITION"),
    errors.LockLost: Problem("lock-lost", "The lock is being revoked", 409, "FAILED_PRECONDITION"),
    errors.SessionLost: Problem("session-lost", "The session no longer exists", 404, "NOT_FOUND"),
    errors.QuotaExceeded: Problem("quota-exceeded", "A quota is exceeded", 429, "RESOURCE_EXHAUSTED"),
    Throttled: Problem("throttled", "The rate limit is exceeded", 429, "RESOURCE_EXHAUSTED"),
    errors.Overloaded: Problem("overloaded", "The service is busy", 503, "UNAVAILABLE"),
    errors.Unavailable: Problem("unavailable", "The service could not respond in time", 503, "UNAVAILABLE"),
    errors.OutcomeUnknown: Problem(
        "outcome-unknown", "The request may or may not have taken effect", 504, "DEADLINE_EXCEEDED"
    ),
    errors.Rejected: Problem("rejected", "The request was rejected and had no effect", 503, "UNAVAILABLE"),
}


def problem_of(error: HoldfastError) -> Problem:
    return PROBLEMS.get(type(error)) or problem_of_kind(type(error))


def problem_of_kind(error_type: type[HoldfastError]) -> Problem:
    """Return the table entry of the closest base class. An error without an entry is treated as an unknown outcome."""
    problem = next((PROBLEMS[base] for base in error_type.__mro__ if base in PROBLEMS), None)
    return problem or PROBLEMS[errors.OutcomeUnknown]


def extra_error_fields(error: HoldfastError) -> dict[str, Any]:
    """Return the members that both interfaces add to the error of a recipe."""
    if isinstance(error, errors.NotDue):
        return {"running": error.running}
    if isinstance(error, Conflict) and error.highest_sequence:
        return {"highest_sequence": error.highest_sequence}
    return {"newest": error.newest} if isinstance(error, TokenTooOld) else {}
