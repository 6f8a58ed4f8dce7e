"""The errors of the service and their wire codes.

There are two kinds. A *rejection* changed nothing, unless its ``definite`` is false. After :class:`OutcomeUnknown`, the
operation may or may not have taken effect.
"""

from __future__ import annotations

import enum
from typing import Any, ClassVar


# The numbers are sent, and the meta group stores some. Never change or reuse one. That group may use a new one only
# from a new level on.
class Code(enum.IntEnum):
    """The reason for which a whole request was refused. All codes except ``OUTCOME_UNKNOWN`` are rejections."""

    BAD_MESSAGE = 1
    TOO_LARGE = 2
    VERSION = 3
    UNAUTHENTICATED = 4
    WRONG_CLUSTER = 5
    NOT_LEADER = 6
    MOVED = 7
    OVERLOADED = 8
    UNAVAILABLE = 9
    REJECTED = 10
    OUTCOME_UNKNOWN = 11
    INVALID = 12
    NO_SUCH_GROUP = 13
    THROTTLED = 14
    FORBIDDEN = 15
    NOT_FOUND = 16
    CONFLICT = 17


class HoldfastError(Exception):
    """The base class of every error that Holdfast raises."""

    code: ClassVar[Code | None] = None
    """The wire code of this kind of error, or None if it has none."""
    definite: bool = True
    """Whether the failed call certainly changed nothing. An instance can override its class: for example, a steal that
    timed out has still taken the lock from its holder."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Support ``pickle`` and ``copy`` without calling ``__init__``, whose arguments differ between subclasses."""
        return _restored, (type(self), self.args), vars(self)


def _restored(error_type: type[HoldfastError], args: tuple[object, ...]) -> HoldfastError:
    """Rebuild a pickled or copied error without calling its ``__init__``."""
    error = error_type.__new__(error_type)
    # Assign the arguments, because subclasses of ``OSError`` ignore them in ``__new__``.
    error.args = args
    return error


class Rejected(HoldfastError):
    """The operation was rejected. It changed nothing and is safe to retry, unless ``definite`` is false."""

    code = Code.REJECTED


class OutcomeUnknown(HoldfastError):
    """No response arrived before the deadline. The operation may or may not have taken effect."""

    code = Code.OUTCOME_UNKNOWN
    definite = False


class BadMessage(Rejected):
    """The peer sent bytes that are not a valid message of this protocol."""

    code = Code.BAD_MESSAGE


class TooLarge(Rejected):
    """A message, batch or field exceeds its size limit."""

    code = Code.TOO_LARGE


class VersionMismatch(Rejected):
    """The peers speak different versions of the protocol, or the cluster's level is too low for the request."""

    code = Code.VERSION


class Unauthenticated(Rejected):
    """The API key is missing or unknown."""

    code = Code.UNAUTHENTICATED


class WrongCluster(Rejected):
    """The peer belongs to another cluster, or is not the node that it claims to be."""

    code = Code.WRONG_CLUSTER


class NotLeader(Rejected):
    """The node is not the leader of the group."""

    code = Code.NOT_LEADER


class Moved(Rejected):
    """The lock name's slot belongs to another group. The caller must fetch the slot table again."""

    code = Code.MOVED


class Overloaded(Rejected):
    """A server's queue is full, so the request was rejected.

    Attributes:
        retry_after_ms: The milliseconds to wait before retrying.
    """

    code = Code.OVERLOADED

    def __init__(self, message: str, retry_after_ms: int = 0) -> None:
        super().__init__(message)
        self.retry_after_ms = retry_after_ms


class Throttled(Rejected):
    """The tenant has exceeded a rate limit or its limit on operations in flight.

    Attributes:
        retry_after_ms: The milliseconds to wait before retrying.
        quota: The name of the quota, such as ``rate`` or ``in_flight``.
        limit: The tenant's limit for that quota.
    """

    code = Code.THROTTLED

    def __init__(self, message: str, retry_after_ms: int = 0, quota: str = "", limit: int = 0) -> None:
        super().__init__(message)
        self.retry_after_ms = retry_after_ms
        self.quota = quota
        self.limit = limit


class Forbidden(Rejected):
    """The API key is valid, but its role or name prefix does not allow the request, or its tenant is suspended."""

    code = Code.FORBIDDEN


class NotFound(Rejected):
    """The named tenant, key, lock or session does not exist."""

    code = Code.NOT_FOUND


class Conflict(Rejected):
    """The object already exists, has changed since it was read, or is in a state that does not allow the request."""

    code = Code.CONFLICT
    highest_sequence: int = 0
    """After a late save of a checkpoint, the highest sequence number that the grant has used. Otherwise 0."""


class Unavailable(Rejected):
    """No quorum, no leader or no router could be reached within the deadline."""

    code = Code.UNAVAILABLE


class InvalidArgument(Rejected, ValueError):
    """An argument is outside its documented range."""

    code = Code.INVALID


class InvalidName(InvalidArgument):
    """The lock name is invalid. A name must be 1 to 512 bytes of UTF-8 without control characters."""


class InvalidLockID(InvalidArgument):
    """The string is not a LockID, is corrupted, or belongs to another tenant."""


class NoSuchGroup(Rejected):
    """The server does not host the requested group."""

    code = Code.NO_SUCH_GROUP


_ERROR_TYPES: dict[int, type[HoldfastError]] = {
    error_type.code: error_type
    for error_type in (
        Rejected, OutcomeUnknown, BadMessage, TooLarge, VersionMismatch, Unauthenticated, WrongCluster, NotLeader,
        Moved, Overloaded, Throttled, Forbidden, NotFound, Conflict, Unavailable, InvalidArgument, NoSuchGroup,
    )
    if error_type.code is not None
}  # fmt: skip


def error_from_code(code: int, message: str, retry_after_ms: int = 0, quota: str = "", limit: int = 0) -> HoldfastError:
    """Return the exception for a wire code. An unknown code from a newer peer is an :class:`OutcomeUnknown`."""
    error_type = _ERROR_TYPES.get(code, OutcomeUnknown)
    if error_type is Throttled:
        return Throttled(message, retry_after_ms, quota, limit)
    if error_type is Overloaded:
        return Overloaded(message, retry_after_ms)
    return error_type(message)
