"""Reports when the certificates in force expire, and warns before they do."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from holdfast.protocol.limits import TLS_LOOK_S
from holdfast.protocol.security._pem import Certificate, certificates_in, read_file
from holdfast.protocol.security.tls import Reloading, TlsUnusable

WARN_DAYS: Final = 30
REPEAT: Final = datetime.timedelta(days=1)

Source = Reloading | Path | None
"""Loaded certificates, or a certificate file that no server has loaded. None is ignored."""


async def warn_of_expiry(files: Iterable[Source], log: logging.Logger) -> None:
    """Log a warning for each certificate that expires within ``WARN_DAYS``: when it is loaded, when it expires, and
    daily. Runs until cancelled."""
    sources = [each for each in files if each is not None]
    due: dict[tuple[Path, datetime.datetime, bool], datetime.datetime] = {}
    while sources:
        now = datetime.datetime.now(datetime.UTC)
        due = {warning: at for warning, at in due.items() if at > now}
        for file, end in certificate_ends(sources):
            days, expired = (end - now).days, end <= now
            if days < WARN_DAYS and (file, end, expired) not in due:
                due[file, end, expired] = now + REPEAT
                extra = {"file": str(file), "expires": end.isoformat(), "days": days}
                if expired:
                    log.error("a certificate has expired: replace its file", extra=extra)
                else:
                    log.warning("a certificate expires soon: replace its file", extra=extra)
        await asyncio.sleep(TLS_LOOK_S)


def certificate_ends(files: Iterable[Source]) -> list[tuple[Path, datetime.datetime]]:
    """Return the earliest expiry time for each file. For loaded certificates, that is the time of those in force,
    whatever the file contains now."""
    ends: dict[Path, datetime.datetime] = {}
    for source in files:
        for file, certificates in _certificates_of(source).items():
            for each in certificates:
                ends[file] = min(each.end, ends.get(file, each.end))
    return list(ends.items())


def reload_troubles(sources: Iterable[Source]) -> list[str]:
    """Return the reasons why files on disk are not in force."""
    return sorted({encodable(each.trouble) for each in sources if isinstance(each, Reloading) and each.trouble})


def certificate_status(sources: Iterable[Source]) -> dict[str, object]:
    """Return the fields about certificates in a server's status."""
    sources = list(sources)
    return {
        "certificates": {encodable(file): end.timestamp() for file, end in certificate_ends(sources)},
        "certificate_errors": reload_troubles(sources),
    }


def encodable(text: Path | str) -> str:
    """Escape the bytes of a file name that are not UTF-8, which a status or a metric label cannot carry."""
    return str(text).encode(errors="backslashreplace").decode()


def _certificates_of(source: Source) -> dict[Path, tuple[Certificate, ...]]:
    if isinstance(source, Reloading):
        return source.in_force()
    if source is not None:
        with contextlib.suppress(TlsUnusable):
            return {source: certificates_in("certificate", source, read_file("certificate", source))}
    return {}
