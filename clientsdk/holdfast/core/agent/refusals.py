"""Encodes and decodes SDK exceptions, so that a process gets the same exception with and without an agent."""

from __future__ import annotations

import msgspec

from holdfast import errors
from holdfast.errors import HoldfastError
from holdfast_common.protocol.agent import LockRefusal
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.messages import refusal_of
from holdfast_common.protocol.process_info import ProcessInfo


def lock_refusal_of(error: HoldfastError) -> LockRefusal:
    plain = refusal_of(error)
    details = {name: value for name, value in vars(error).items() if not name.startswith("_")}
    # The process's SDK adds the remedy for a quota itself.
    message = error.args[0] if isinstance(error, errors.QuotaExceeded) else plain.message
    return LockRefusal(
        plain.code, message, plain.retry_after_ms, 0, plain.quota, plain.limit, type(error).__name__, details
    )


def error_of(refusal: LockRefusal) -> HoldfastError:
    """Rebuild the exception that the agent caught. If this SDK does not know the class, choose one by the error
    code."""
    if refusal.exception not in errors.__all__:
        return refusal.error()
    error_type = getattr(errors, refusal.exception)
    error: HoldfastError = error_type.__new__(error_type)
    error.args = (refusal.message,)
    vars(error).update(refusal.details)
    if "reason" in refusal.details:
        error.reason = Reason(refusal.details["reason"])  # type: ignore[attr-defined]
    if "names" in refusal.details:
        error.names = tuple(refusal.details["names"])  # type: ignore[attr-defined]
    if refusal.details.get("holder"):
        error.holder = msgspec.convert(refusal.details["holder"], ProcessInfo)  # type: ignore[attr-defined]  # a LockTimeout
    return error
