"""Reports when the certificates in force expire, and warns before they do."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from holdfast_common.protocol.limits import TLS_LOOK_S
from holdfast_common.protocol.security.pem import Certificate, parse_certificates, read_file
from holdfast_common.protocol.security.tls import ReloadableTls, TlsUnusable

WARN_DAYS: Final = 30
WARN_SHARE: Final = 0.25
"""The last part of a certificate's lifetime in which it causes warnings, though for ``WARN_DAYS`` at most. cert-manager
and most other tools renew earlier, when a third is left."""
WARNING_INTERVAL: Final = datetime.timedelta(days=1)

Source = ReloadableTls | Path | None
"""Loaded certificates, or a certificate file that no server has loaded. None is ignored."""


async def warn_of_expiry(files: Iterable[Source], log: logging.Logger) -> None:
    """Log a warning for each certificate that expires soon: at once, daily, and when it expires. Runs until
    cancelled."""
    sources = [each for each in files if each is not None]
    warn_again_at: dict[tuple[Path, datetime.datetime, bool], datetime.datetime] = {}
    while sources:
        now = datetime.datetime.now(datetime.UTC)
        warn_again_at = {warning: at for warning, at in warn_again_at.items() if at > now}
        expiring = _expiring_files(sources)
        for file, expiry in certificate_expiries(sources):
            days, expired = (expiry - now).days, expiry <= now
            if file in expiring and (file, expiry, expired) not in warn_again_at:
                warn_again_at[file, expiry, expired] = now + WARNING_INTERVAL
                extra = {"file": str(file), "expires": expiry.isoformat(), "days": days}
                if expired:
                    log.error("a certificate has expired: replace its file", extra=extra)
                else:
                    log.warning("a certificate expires soon: replace its file", extra=extra)
        await asyncio.sleep(TLS_LOOK_S)


def certificate_expiries(files: Iterable[Source]) -> list[tuple[Path, datetime.datetime]]:
    """Return the earliest expiry time for each file. For loaded certificates, that is the time of those in force,
    whatever the file contains now."""
    return _earliest(files, lambda certificate: certificate.end)


def certificate_warning_times(files: Iterable[Source]) -> list[tuple[Path, datetime.datetime]]:
    """Return the time from which each file counts as expiring soon, in the log, the status and the alert."""
    longest = datetime.timedelta(days=WARN_DAYS)
    return _earliest(files, lambda each: each.end - min((each.end - each.start) * WARN_SHARE, longest))


def _expiring_files(files: Iterable[Source]) -> list[Path]:
    now = datetime.datetime.now(datetime.UTC)
    return [file for file, time in certificate_warning_times(files) if time <= now]


def _earliest(
    files: Iterable[Source], time_of: Callable[[Certificate], datetime.datetime]
) -> list[tuple[Path, datetime.datetime]]:
    times: dict[Path, datetime.datetime] = {}
    for source in files:
        for file, certificates in _certificates_of(source).items():
            for time in map(time_of, certificates):
                times[file] = min(time, times.get(file, time))
    return list(times.items())


def reload_errors(sources: Iterable[Source]) -> list[str]:
    """Return the reasons why files on disk are not in force."""
    return sorted(
        {
            escape_non_utf8(each.reload_error)
            for each in sources
            if isinstance(each, ReloadableTls) and each.reload_error
        }
    )


def certificate_status(sources: Iterable[Source]) -> dict[str, object]:
    """Return the fields about certificates in a server's status."""
    sources = list(sources)
    return {
        "certificates": {escape_non_utf8(file): expiry.timestamp() for file, expiry in certificate_expiries(sources)},
        "certificates_expiring": [escape_non_utf8(file) for file in _expiring_files(sources)],
        "certificate_errors": reload_errors(sources),
    }


def escape_non_utf8(text: Path | str) -> str:
    """Escape the bytes of a file name that are not UTF-8, which a status or a metric label cannot carry."""
    return str(text).encode(errors="backslashreplace").decode()


def _certificates_of(source: Source) -> dict[Path, tuple[Certificate, ...]]:
    if isinstance(source, ReloadableTls):
        return source.active_certificates()
    if source is not None:
        with contextlib.suppress(TlsUnusable):
            return {source: parse_certificates("certificate", source, read_file("certificate", source))}
    return {}
