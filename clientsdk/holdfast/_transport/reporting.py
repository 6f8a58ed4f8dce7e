"""Decides whether a client reports telemetry. OpenTelemetry is imported only if the program already uses it."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from holdfast.errors import InvalidArgument

if TYPE_CHECKING:
    from holdfast._transport.base import Transport
    from holdfast.otel import Reporter, Telemetry


def check_telemetry(telemetry: object) -> None:
    otel = sys.modules.get("holdfast.otel")
    if not isinstance(telemetry, bool) and not (otel is not None and isinstance(telemetry, otel.Telemetry)):
        raise InvalidArgument(f"telemetry must be True, False or a holdfast.otel.Telemetry, got {telemetry!r}")


def reporter_of(
    telemetry: Telemetry | bool, clock: Callable[[], float], log: Callable[..., None], *, defers: bool = False
) -> Reporter | None:
    """Return the telemetry reporter for a new transport, or None.

    With ``telemetry=True``, a global OpenTelemetry provider must already be set.
    """
    if telemetry is False or not ("opentelemetry.trace" in sys.modules or "opentelemetry.metrics" in sys.modules):
        return None
    try:
        from holdfast.otel import Reporter, Telemetry, has_global_providers  # noqa: PLC0415 - see above

        if telemetry is True:
            if not has_global_providers():
                return None
            telemetry = Telemetry()
        return Reporter(telemetry, clock, log, defers=defers)
    except Exception as error:  # noqa: BLE001 - a failing provider or an outdated API must not affect locks
        log(logging.WARNING, "this client has no telemetry, because OpenTelemetry failed: %r", error)
        return None


def add_reporter(transport: Transport, telemetry: Telemetry | bool, *, defers: bool = False) -> None:
    transport.reporter = reporter_of(telemetry, transport.core.clock, transport.log, defers=defers)
    if transport.reporter is not None:
        transport.core.on_retry = transport.reporter.retried
