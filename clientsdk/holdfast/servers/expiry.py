"""Reads the expiry dates of certificates, and warns before they expire."""

from __future__ import annotations

import asyncio
import datetime
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

WARN_DAYS: Final = 30
LOOK_S: Final = 24 * 3600.0


async def warn_of_expiry(files: Iterable[Path | None], log: logging.Logger) -> None:
    """Log a daily warning for each certificate file that expires within ``WARN_DAYS``. Runs until cancelled."""
    named = sorted({file for file in files if file is not None})
    while named:
        # Use a thread, because the first call imports cryptography, which is slow.
        for file, end in await asyncio.to_thread(certificate_ends, named):
            left = end - datetime.datetime.now(datetime.UTC)
            extra = {"file": str(file), "expires": end.isoformat(), "days": left.days}
            if left.total_seconds() <= 0:
                log.error("a certificate has expired: replace its file", extra=extra)
            elif left.days < WARN_DAYS:
                log.warning("a certificate expires soon: replace its file", extra=extra)
        await asyncio.sleep(LOOK_S)


def certificate_ends(files: Iterable[Path]) -> list[tuple[Path, datetime.datetime]]:
    """Return the earliest expiry time in each file. Skip unreadable files, which the TLS code reports."""
    found = []
    for file in files:
        from cryptography import x509  # noqa: PLC0415 - servers without TLS do not need it

        try:
            certificates = x509.load_pem_x509_certificates(file.read_bytes())
        except (OSError, ValueError):
            continue
        found.append((file, min(certificate.not_valid_after_utc for certificate in certificates)))
    return found
