"""Converts errors to gRPC statuses, with google.rpc details for the reason, the retry delay and the quota."""

from __future__ import annotations

from typing import Final

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo, QuotaFailure, RetryInfo
from google.rpc.status_pb2 import Status

from holdfast.errors import HoldfastError, QuotaExceeded
from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.redact import safe_message

from ..operations import problem_of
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


def code_of(error: HoldfastError) -> str:
    return problem_of(error).slug


def reason_of(error: HoldfastError) -> str:
    """Return the error code in the UPPER_SNAKE_CASE form that ErrorInfo uses."""
    return problem_of(error).slug.upper().replace("-", "_")


def retry_after_ms(error: HoldfastError) -> int:
    delay_ms: int = getattr(error, "retry_after_ms", 0)
    return delay_ms


def duration_of(milliseconds: int) -> Duration:
    return Duration(seconds=milliseconds // 1000, nanos=milliseconds % 1000 * 1_000_000)


def details_of(error: HoldfastError, *, definite: bool = True) -> bytes:
    """Return the encoded google.rpc.Status. Pass ``definite=False`` if the call may have had an effect."""
    metadata = {"definite": "true" if definite and error.definite else "false"}
    metadata |= {name: str(value).lower() for name, value in extra_error_fields(error).items()}
    details: list[Message] = [ErrorInfo(reason=reason_of(error), domain=DOMAIN, metadata=metadata)]
    if retry_after_ms(error):
        details.append(RetryInfo(retry_delay=duration_of(retry_after_ms(error))))
    quota = _quota_of(error)
    if quota is not None:
        subject, limit = quota
        violation = QuotaFailure.Violation(subject=f"quota:{subject}", description=f"limit {limit}")
        details.append(QuotaFailure(violations=[violation]))
    packed = [Any() for _ in details]
    for wrapper, detail in zip(packed, details, strict=True):
        wrapper.Pack(detail)
    code: int = status_of(error).value[0]
    encoded: bytes = Status(code=code, message=message_of(error), details=packed).SerializeToString()
    return encoded


def trailers_of(error: HoldfastError, *, definite: bool = True) -> Metadata:
    """Return the trailing metadata of a failed call."""
    trailers = [(DETAILS, details_of(error, definite=definite)), (CODE, code_of(error))]
    if delay_ms := retry_after_ms(error):
        trailers.append((PUSHBACK, str(delay_ms)))
    return trailers


def message_of(error: HoldfastError) -> str:
    return safe_message(str(error))[:MESSAGE_CHARS_MAX]


def _quota_of(error: HoldfastError) -> tuple[str, int] | None:
    if isinstance(error, Throttled):
        return error.quota, error.limit
    if isinstance(error, QuotaExceeded):
        return error.which, error.limit
    return None
