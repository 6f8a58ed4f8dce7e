"""The latest report of each SDK connection that has long waits. This is soft state: clients repeat it every second."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from holdfast_common.protocol.deadlocks import TASK_CHARS_MAX, Wait, WaitReport
from holdfast_common.protocol.names import check_name
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.tenants import Principal

REPORT_TTL_S: Final = 3.5
"""The time after which a report is discarded if the client has not repeated it."""
TENANT_BYTES_MAX: Final = 512 * 1024
TENANT_WAITS_MAX: Final = 2000
"""The limits on a tenant's reports at one router. A report that would exceed either is ignored."""


class ReportingClient(Protocol):
    """The part of ``sdk.connection.ClientConnection`` that deadlock detection uses."""

    connection: Connection
    principal: Principal | None
    host: str


# Sent by position, also between releases. Only append fields, each with a default.
class Report(Struct, array_like=True, frozen=True):
    """A client's report, as routers exchange it."""

    number: int
    """A number that changes with each report of the client."""
    process: bytes
    address: str
    waits: list[Wait]


@dataclass
class _StoredReport:
    report: Report
    size: int
    expires_at: float


class TenantReports:
    """The reports of one tenant's connections to this router."""

    def __init__(self) -> None:
        self._stored: dict[ReportingClient, _StoredReport] = {}
        self._numbers = count()
        self._bytes = self._waits = 0

    def store(self, caller: ReportingClient, prefix: str, report: WaitReport, size: int, now: float) -> None:
        """Replace the caller's report. Names outside its API key's ``prefix`` are dropped.

        Raise :class:`InvalidName` if the report contains an invalid name.
        """
        self._drop(caller)
        if self._bytes + size > TENANT_BYTES_MAX or self._waits + len(report.waits) > TENANT_WAITS_MAX:
            return
        waits = []
        for wait in report.waits:
            holds = [hold for hold in wait.holds if hold[0].startswith(prefix)]
            enclosing = [hold for hold in wait.enclosing if hold[0].startswith(prefix)]
            for name in (wait.name, *(name for name, _ in holds + enclosing)):
                check_name(name)
            if (holds or enclosing) and wait.name.startswith(prefix):
                task, waited_ms = wait.task[:TASK_CHARS_MAX], min(max(wait.waited_ms, 0), 1 << 40)
                waits.append(replace(wait, holds=holds, enclosing=enclosing, task=task, waited_ms=waited_ms))
        if waits:
            filtered = Report(next(self._numbers), report.process, caller.host, waits)
            self._stored[caller] = _StoredReport(filtered, size, now + REPORT_TTL_S)
            self._bytes += size
            self._waits += len(waits)

    def current(self, now: float) -> dict[ReportingClient, Report]:
        """Return the reports of the clients that are still connected and reporting."""
        for caller, stored in list(self._stored.items()):
            if stored.expires_at <= now or caller.connection.closed:
                self._drop(caller)
        return {caller: stored.report for caller, stored in self._stored.items()}

    def _drop(self, caller: ReportingClient) -> None:
        stored = self._stored.pop(caller, None)
        if stored is not None:
            self._bytes -= stored.size
            self._waits -= len(stored.report.waits)
