"""Server logging: JSON lines on standard error, and a throttle for frequent messages."""

from __future__ import annotations

import asyncio
import datetime
import faulthandler
import json
import logging
import os
import sys
import threading
from collections.abc import Hashable
from contextlib import suppress
from typing import Any, Final

from holdfast_common.protocol.installation import uncompiled_advice
from holdfast_common.protocol.limits import LOG_THROTTLE_S
from holdfast_common.protocol.redact import without_secrets
from holdfast_common.protocol.version import package_version

from .log_writer import LogStream, LogWriter
from .processes.child import this_child
from .settings import Configuration

THROTTLE_KEYS_MAX: Final = 10_000

logging.getLogger("holdfast").addHandler(logging.NullHandler())  # a command that configures no logs prints none


class LogThrottle:
    """Allows one log message per key every ``LOG_THROTTLE_S`` seconds. The table of keys is cleared when full."""

    def __init__(self) -> None:
        self._logged_at: dict[Hashable, float] = {}

    def allow(self, key: Hashable) -> bool:
        """Return whether a message about this key may be logged now, and if so record that it was."""
        now = asyncio.get_running_loop().time()
        if now - self._logged_at.get(key, -LOG_THROTTLE_S) < LOG_THROTTLE_S:
            return False
        if len(self._logged_at) >= THROTTLE_KEYS_MAX:
            self._logged_at.clear()
        self._logged_at[key] = now
        return True


_STANDARD_FIELDS: Final = logging.LogRecord("", 0, "", 0, "", (), None).__dict__.keys()


class JsonLines(logging.Formatter):
    """Formats a record as one line of JSON.

    The fields are ``event`` (the message), ``level``, the caller's ``extra`` fields, ``timestamp`` in UTC, and
    ``exception`` if there is a traceback. A child of a service with several processes adds ``process``.
    """

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {"event": record.getMessage()}
        if record.stack_info:
            line["stack_info"] = record.stack_info
        line["level"] = record.levelname.lower()
        if child := this_child():
            line["process"] = child.number
        line.update((name, value) for name, value in record.__dict__.items() if name not in _STANDARD_FIELDS)
        if hasattr(record, "child"):  # The logging module reserves the name "process".
            line["process"] = line.pop("child")
        line["timestamp"] = datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat()[:-6] + "Z"
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(_redact(line), default=lambda value: without_secrets(repr(value)))


def _redact(value: Any) -> Any:
    """Return the value without the secrets in its strings."""
    if isinstance(value, str):
        return without_secrets(value)
    if isinstance(value, dict):
        return {name: _redact(each) for name, each in value.items()}
    return [_redact(each) for each in value] if isinstance(value, list | tuple) else value


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Reject uvloop's report that it could not finish a TLS handshake on a connection that it had closed itself.

    That happens when an attempt to connect is cancelled just as the peer's handshake arrives. Nothing was sent on the
    connection yet, and the caller has given it up.
    """
    error = record.exc_info[1] if record.name == "asyncio" and record.exc_info else None
    is_closed = isinstance(error, RuntimeError) and str(error).endswith("the handler is closed")
    return not (is_closed and record.getMessage().startswith("Fatal error on SSL protocol"))


def configure_logs(level: int | str = logging.INFO) -> None:
    """Log JSON lines to standard error. ``level`` is a number or one of ``settings.LOG_LEVELS``."""
    handler = LogWriter()
    sys.stderr = LogStream(handler)
    with suppress(OSError):
        if os.path.sameopenfile(1, 2):  # as under systemd
            sys.stdout = LogStream(handler)
    handler.setFormatter(JsonLines())
    handler.addFilter(_is_worth_logging)
    logging.basicConfig(level=level.upper() if isinstance(level, str) else level, handlers=[handler], force=True)


def capture_native_logs() -> None:
    """Queue what libraries in C write to standard error. Child processes would inherit the pipe, so start none."""
    if os.path.isfile("/dev/fd/2"):  # A file has no reader, and also gets a library's last message before an abort.
        return
    if faulthandler.is_enabled():
        faulthandler.enable(sys.stderr)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)  # A library may hold the GIL, without which the pipe is not read.
    os.dup2(writing, 2)
    os.close(writing)
    lines = os.fdopen(reading, errors="replace")
    threading.Thread(target=sys.stderr.writelines, args=(lines,), name="native logs", daemon=True).start()


def log_start(log: logging.Logger, configuration: Configuration) -> None:
    """Log the server's version and settings as the first line of its log, and warn if it is not compiled."""
    extra = {"server": configuration.server, "version": package_version(), "settings": configuration.for_log()}
    log.info("the server starts", extra=extra)
    if advice := uncompiled_advice():
        log.warning("the server is not compiled", extra={"advice": advice})


def log_fatal(log: logging.Logger, code: int, error: Exception) -> None:
    """Log a fatal error. Commands that have not configured logging, such as ``form``, log nothing."""
    if logging.getLogger().handlers:
        log.critical("the server ends", extra={"why": str(error), "exit_code": code})
