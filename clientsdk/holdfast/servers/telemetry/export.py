"""Decides whether a server exports telemetry, and imports the OTLP exporters only if it does."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING

from holdfast.servers.settings import SettingError

if TYPE_CHECKING:
    from .otlp import Otlp

log = logging.getLogger("holdfast.telemetry")


def exporting(server: str, endpoint: str | None, instance: str) -> Otlp | None:
    """Return the OTLP exporter of this process, or None if neither ``endpoint`` nor the environment names a collector.

    Raises :class:`SettingError` if the exporter cannot be configured.
    """
    # Routers create the spans for nodes. Even an idle export thread would slow every system call of a node.
    traces, metrics = "" if server == "node" else _url("traces", endpoint), _url("metrics", endpoint)
    if not traces and not metrics:
        return None
    try:
        from .otlp import Otlp  # noqa: PLC0415 - slow to import, and optional for the agent
    except ImportError:
        why = "OTLP needs more packages: pip install 'holdfast-locks[telemetry]'"
        if endpoint:
            raise SettingError(why) from None
        # Platforms set the standard variables for all programs. That must not keep a server from starting.
        log.warning("cannot export telemetry", extra={"why": why})
        return None
    try:
        return Otlp(server, instance, traces, metrics)
    except (ValueError, OSError) as error:
        raise SettingError(f"cannot export by OTLP: {error}; check the OTEL_* variables") from None


def _url(signal: str, endpoint: str | None) -> str:
    """Return the collector URL for a signal ("traces" or "metrics"), or an empty string if it is not exported."""
    said, name = os.environ.get, signal.upper()
    if said("OTEL_SDK_DISABLED", "").lower() == "true" or "otlp" not in (said(f"OTEL_{name}_EXPORTER") or "otlp"):
        return ""
    base = endpoint or said("OTEL_EXPORTER_OTLP_ENDPOINT")
    url = f"{base.rstrip('/')}/v1/{signal}" if base else ""
    if endpoint:
        return url
    url = said(f"OTEL_EXPORTER_OTLP_{name}_ENDPOINT") or url
    if url and (said(f"OTEL_EXPORTER_OTLP_{name}_PROTOCOL") or said("OTEL_EXPORTER_OTLP_PROTOCOL")) == "grpc":
        why = f"{signal} are exported by OTLP over HTTP, not gRPC: set otlp-endpoint to the collector's port 4318"
        log.warning("cannot export telemetry", extra={"why": why})
        return ""
    return url
