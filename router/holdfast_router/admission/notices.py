"""The notices with which routers share rates. A compiled module cannot define them (ADR 7).

The structs are sent by position, also between releases. Only append fields, each with a default.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from ..peers import Notice


class Report(Struct, array_like=True, frozen=True):
    used: dict[int, float]
    """The operations that the sender has admitted and not reported before, by tenant."""
    has_redis: bool
    claims: list[int] = []
    """The tenants for which the sender needs more than its equal share of the operations in flight."""


class Request(Struct, array_like=True, frozen=True):
    """The request of a router of 0.5.0 for tokens, by tenant. Its batches wait for the response."""

    sent_at: float
    tokens: dict[int, float]


class Loan(Struct, array_like=True, frozen=True):
    """The tokens for a router of 0.5.0, and those that it can expect in addition: at once, and per second."""

    tokens: float
    left: float
    spare_rate: float


class Response(Struct, array_like=True, frozen=True):
    sent_at: float
    loans: dict[int, Loan]


REPORT: Final = Notice("rates.report", Report)
REQUEST: Final = Notice("rates.request", Request)
RESPONSE: Final = Notice("rates.response", Response)
