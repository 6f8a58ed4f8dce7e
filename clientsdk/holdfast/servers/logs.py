"""Logs of servers: JSON lines on standard error, and a throttle for what may happen very often."""

from __future__ import annotations

import asyncio
import datetime
import json
import logging
import sys
from collections.abc import Hashable
from typing import Any, Final

from holdfast.protocol.limits import LINK_COMPLAINT_S
from holdfast.protocol.version import package_version

from .settings import Configuration

KNOWN_MAX: Final = 10_000


class LogThrottle:
    """Each thing once in ``LINK_COMPLAINT_S``, by the running loop. Bounded: when full it begins anew."""

    def __init__(self) -> None:
        self._made: dict[Hashable, float] = {}

    def due(self, about: Hashable) -> bool:
        """Whether to complain now; if so it counts as done."""
        now = asyncio.get_running_loop().time()
        if now - self._made.get(about, -LINK_COMPLAINT_S) < LINK_COMPLAINT_S:
            return False
        if len(self._made) >= KNOWN_MAX:
            self._made.clear()
        self._made[about] = now
        return True


_OF_EVERY_RECORD: Final = logging.LogRecord("", 0, "", 0, "", (), None).__dict__.keys()


class JsonLines(logging.Formatter):
    """What happened as ``event``, then ``level``, what the caller added by ``extra``, ``timestamp`` in UTC, and
    ``exception`` with the traceback if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {"event": record.getMessage()}
        if record.stack_info:
            line["stack_info"] = record.stack_info
        line["level"] = record.levelname.lower()
        line.update((name, value) for name, value in record.__dict__.items() if name not in _OF_EVERY_RECORD)
        line["timestamp"] = datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat()[:-6] + "Z"
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=repr)


def configure_logs(level: int | str = logging.INFO) -> None:
    """``level``: one of :data:`~holdfast.servers.settings.LOG_LEVELS`, too."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines())
    logging.basicConfig(level=level.upper() if isinstance(level, str) else level, handlers=[handler], force=True)


def log_start(log: logging.Logger, configuration: Configuration) -> None:
    """The first line of a server's log."""
    extra = {"server": configuration.server, "version": package_version(), "settings": configuration.shown()}
    log.info("the server starts", extra=extra)


def log_end(log: logging.Logger, code: int, error: Exception) -> None:
    """Of a server that cannot go on; a command that has no log, such as ``node form``, says nothing here."""
    if logging.getLogger().handlers:
        log.critical("the server ends", extra={"why": str(error), "exit_code": code})
