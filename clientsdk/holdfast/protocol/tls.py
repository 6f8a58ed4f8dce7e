"""TLS contexts for servers and clients, loaded from PEM files and reloaded when the files change.

A reload affects only new connections. Servers identify each other by reserved names in their certificates:
``node-N.CLUSTER.holdfast`` and ``router.CLUSTER.holdfast``.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.protocol.errors import InvalidArgument
from holdfast.protocol.limits import TLS_LOOK_S

ALPN: Final = "holdfast/1"
CA_VARIABLE: Final = "HOLDFAST_CA"


class TlsUnusable(Exception):
    """A certificate, key or CA file is unusable. The message names the file."""


def node_name(node: int, cluster: str) -> str:
    """Return the DNS name that a node's certificate must contain."""
    return f"node-{node}.{cluster}.holdfast"


def router_name(cluster: str) -> str:
    """Return the DNS name that the certificate of every router in a cluster must contain."""
    return f"router.{cluster}.holdfast"


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The PEM files that a server uses for incoming or outgoing connections."""

    certificate: Path
    """The certificate chain, starting with the server's own certificate."""
    key: Path
    """The private key. It must not be encrypted, because a server cannot prompt for a password."""
    authority: Path | None = None
    """The CA that must have signed the peer's certificate. A listener without one does not ask for client
    certificates."""

    @property
    def certificates(self) -> list[Path]:
        """The files that contain certificates and therefore expire."""
        return [self.certificate] if self.authority is None else [self.certificate, self.authority]


def listening_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a context for accepted connections. Raises :class:`TlsUnusable`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Disable session resumption, which would admit clients that the current CA no longer trusts.
    context.num_tickets = 0
    _load(context, files)
    if files.authority is not None:
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def dialling_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a context for connecting to another server. It presents a certificate and trusts only ``authority``.

    Raises :class:`TlsUnusable`.
    """
    if files.authority is None:
        raise TlsUnusable("--tls-ca is needed to verify the other end")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _load(context, files)
    return context


def client_context(file: str | None = None) -> ssl.SSLContext:
    """Return a client context that trusts the CAs in ``file``, or else in ``HOLDFAST_CA``, or else the system's.

    Raises :class:`InvalidArgument` if the file is missing or contains no certificates.
    """
    file = file or os.environ.get(CA_VARIABLE)
    try:
        context = ssl.create_default_context(cafile=file or None)
    except OSError as error:
        raise InvalidArgument(
            f"{CA_VARIABLE} names {file}, which contains no certificates: {error.strerror or error}"
        ) from None
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([ALPN])
    return context


def _load(context: ssl.SSLContext, files: TlsFiles) -> None:
    for what, path in (("certificate", files.certificate), ("key", files.key), ("authority", files.authority)):
        if path is not None:
            try:
                path.open("rb").close()
            except OSError as error:  # Check each file here, because ssl's errors do not name the file.
                raise TlsUnusable(f"cannot read {what} {path}: {error.strerror}") from None

    def no_password() -> str:
        raise TlsUnusable(f"the key {files.key} is encrypted, and a server cannot prompt for a password: decrypt it")

    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([ALPN])
    try:
        context.load_cert_chain(files.certificate, files.key, no_password)
    except OSError as error:
        raise TlsUnusable(
            f"{files.certificate} and {files.key} must be a certificate and its key, both PEM: {error}"
        ) from None
    if files.authority is not None:
        try:
            context.load_verify_locations(files.authority)
        except OSError as error:
            raise TlsUnusable(f"{files.authority} must contain CA certificates in PEM format: {error}") from None


class Certificates:
    """The current TLS contexts for one set of files.

    The constructor raises :class:`TlsUnusable` if the files are unusable. If they become unusable later, the previous
    contexts stay in use.
    """

    def __init__(self, files: TlsFiles) -> None:
        self.files = files
        self._seen = self._state()
        self.listening = listening_context(files)
        self.dialling = dialling_context(files) if files.authority is not None else None

    def refresh(self) -> bool:
        """Reload the files if any of them has changed, and return whether there was a change.

        Raises :class:`TlsUnusable` if the files are unusable, but only once until they change again.
        """
        state = self._state()
        if state == self._seen:
            return False
        # Record the state first, so that files that mismatch while being replaced are reported only once.
        self._seen = state
        listening = listening_context(self.files)
        self.dialling = dialling_context(self.files) if self.files.authority is not None else None
        self.listening = listening
        return True

    def _state(self) -> tuple[tuple[int, int, int], ...]:
        found = []
        for path in (self.files.certificate, self.files.key, self.files.authority):
            if path is not None:
                try:
                    now = path.stat()
                except OSError:
                    found.append((0, 0, 0))
                else:
                    found.append((now.st_ino, now.st_size, now.st_mtime_ns))
        return tuple(found)

    def toward(self, name: str) -> LinkTls | None:
        """Return the TLS settings for connecting to the server ``name``, or None if no CA is configured."""
        return LinkTls(self.dialling, name) if self.dialling is not None else None


@dataclass(frozen=True, slots=True)
class LinkTls:
    """The TLS settings for one connection to a server. Its certificate must be issued for ``name``, whatever its
    address."""

    context: ssl.SSLContext
    name: str


async def watch_certificates(
    certificates: list[Certificates],
    *,
    on_loaded: Callable[[], None],
    on_trouble: Callable[[str], None],
    now: asyncio.Event,
) -> None:
    """Check the files every ``TLS_LOOK_S``, and immediately when ``now`` is set. Runs until cancelled."""
    while True:
        try:
            await asyncio.wait_for(now.wait(), TLS_LOOK_S)
        except TimeoutError:
            pass
        now.clear()
        for each in certificates:
            try:
                if each.refresh():
                    on_loaded()
            except TlsUnusable as error:
                on_trouble(f"{error}; the previous certificates stay in use")


def names_shown(transport: asyncio.BaseTransport | None) -> frozenset[str]:
    """Return the DNS names in the peer's verified certificate, or an empty set without TLS."""
    tls = transport.get_extra_info("ssl_object") if transport is not None else None
    shown = tls.getpeercert() if tls is not None else None
    if not shown:
        return frozenset()
    return frozenset(value for kind, value in shown.get("subjectAltName", ()) if kind == "DNS")
