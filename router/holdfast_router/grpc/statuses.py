"""Converts errors to gRPC statuses, with google.rpc details for the reason, the retry delay and the quota."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import grpc
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo, QuotaFailure, RetryInfo
from google.rpc.status_pb2 import Status

from holdfast.errors import HoldfastError, QuotaExceeded
from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.redact import safe_message

from ..operations import Problem, problem_of
from ..operations.error_statuses import extra_error_fields
from .call import Metadata

DOMAIN: Final = "holdfast"
DETAILS: Final = "grpc-status-details-bin"
"""The metadata key that carries the encoded google.rpc.Status."""
CODE: Final = "holdfast-code"
"""The metadata key that carries the same error code as HTTP responses. It helps in languages where the status details
are hard to decode."""
PUSHBACK: Final = "grpc-retry-pushback-ms"
"""The metadata key from which the built-in retries of gRPC libraries take their delay."""
REQUEST_ID: Final = "x-request-id"
MESSAGE_CHARS_MAX: Final = 1024
"""The length limit of a status message, which is sent in a header."""


def status_of(error: HoldfastError) -> grpc.StatusCode:
    return grpc.StatusCode[problem_of(error).grpc]


def reason_of(problem: Problem) -> str:
    """Return the error code in the UPPER_SNAKE_CASE form that ErrorInfo uses."""
    return problem.slug.upper().replace("-", "_")


def retry_after_ms(error: HoldfastError) -> int:
    delay_ms: int = getattr(error, "retry_after_ms", 0)
    return delay_ms


def duration_of(milliseconds: int) -> dict[str, int]:
    """Return the fields of a ``Duration``. Protobuf would copy a nested message by encoding and decoding it."""
    return {"seconds": milliseconds // 1000, "nanos": milliseconds % 1000 * 1_000_000}


def encode_error(error: HoldfastError, *, definite: bool = True) -> tuple[grpc.StatusCode, str, Metadata]:
    """Return a failed call's status, message and trailers. Pass ``definite=False`` if it may have had an effect."""
    problem, message, delay_ms = problem_of(error), message_of(error), retry_after_ms(error)
    status, code, details = _encode_details(
        problem, delay_ms, _quota_of(error), definite=definite and error.definite, **extra_error_fields(error)
    )
    # Protobuf merges concatenated messages.
    trailers = [(DETAILS, Status(code=code, message=message).SerializeToString() + details), (CODE, problem.slug)]
    if delay_ms:
        trailers.append((PUSHBACK, str(delay_ms)))
    return status, message, trailers


@lru_cache(256)
def _encode_details(
    problem: Problem, delay_ms: int, quota: tuple[str, int] | None, **fields: int
) -> tuple[grpc.StatusCode, int, bytes]:
    """Return the status, its number, and a google.rpc.Status with only the details. All failed tries share them."""
    metadata = {name: str(value).lower() for name, value in fields.items()}
    details: list[Message] = [ErrorInfo(reason=reason_of(problem), domain=DOMAIN, metadata=metadata)]
    if delay_ms:
        details.append(RetryInfo(retry_delay=duration_of(delay_ms)))
    if quota is not None:
        subject, limit = quota
        violation = QuotaFailure.Violation(subject=f"quota:{subject}", description=f"limit {limit}")
        details.append(QuotaFailure(violations=[violation]))
    status, packed = grpc.StatusCode[problem.grpc], Status()
    for detail in details:
        packed.details.add().Pack(detail)
    return status, status.value[0], packed.SerializeToString()


def message_of(error: HoldfastError) -> str:
    return safe_message(str(error))[:MESSAGE_CHARS_MAX]


def _quota_of(error: HoldfastError) -> tuple[str, int] | None:
    if isinstance(error, Throttled):
        return error.quota, error.limit
    if isinstance(error, QuotaExceeded):
        return error.which, error.limit
    return None
