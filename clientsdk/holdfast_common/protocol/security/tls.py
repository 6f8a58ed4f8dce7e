"""TLS contexts for servers and clients, loaded from PEM files and reloaded when the files change.

A reload affects only new connections. Servers identify each other by reserved names in their certificates:
``node-N.CLUSTER.holdfast`` for one node, ``node.CLUSTER.holdfast`` for any node, and ``router.CLUSTER.holdfast``.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
import ssl
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.limits import TLS_LOOK_S
from holdfast_common.protocol.security.pem import (
    TRUSTED_LABEL,
    Certificate,
    as_file,
    join_pem,
    parse_certificates,
    parse_private_key,
    read_file,
)
from holdfast_common.protocol.security.pem import TlsUnusable as TlsUnusable  # noqa: PLC0414 - it is imported from here
from holdfast_common.protocol.text.values import clean_input, parse_path, read_env

ALPN: Final = "holdfast/1"
CA_VARIABLE: Final = "HOLDFAST_CA"
CERT_VARIABLE: Final = "HOLDFAST_CERT"
CERT_KEY_VARIABLE: Final = "HOLDFAST_CERT_KEY"
OUTSIDE_VALIDITY: Final = (9, 10)
"""OpenSSL's verification codes for a certificate that is not yet valid or has expired."""
FOR_ANOTHER_HOST: Final = (62, 64)
"""OpenSSL's verification codes for a certificate that lacks the host name or the IP address."""
_READS_MAX: Final = 4
_CA_FILE: Final = "CA file"

log = logging.getLogger("holdfast")


def node_name(node: int, cluster: str) -> str:
    """Return the DNS name of one node."""
    return f"node-{node}.{cluster}.holdfast"


def any_node_name(cluster: str) -> str:
    """Return the DNS name that is accepted for any node. A newcomer needs it, because it has no number yet."""
    return f"node.{cluster}.holdfast"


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
    ca: Path | None = None
    """The CA that must have signed the peer's certificate. A listener without one does not ask for client
    certificates."""

    @property
    def certificates(self) -> list[Path]:
        """The files that contain certificates and therefore expire."""
        return [self.certificate] if self.ca is None else [self.certificate, self.ca]


@dataclass(frozen=True, slots=True, repr=False)
class TlsMaterial:
    """The parsed contents of a server's :class:`TlsFiles` at one moment."""

    files: TlsFiles
    chain: tuple[Certificate, ...]
    key: str
    ca_certs: tuple[Certificate, ...]


def listening_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a context for accepted connections. Raises :class:`TlsUnusable`."""
    return _build_listening_context(_read_material(files))


def dialling_context(files: TlsFiles) -> ssl.SSLContext:
    """Return a context for connecting to another server. It presents a certificate and trusts only ``files.ca``.

    Raises :class:`TlsUnusable`.
    """
    if files.ca is None:
        raise TlsUnusable("--tls-ca is needed to verify the other end")
    return _build_dialling_context(_read_material(files))


def client_context(file: str | None = None) -> ssl.SSLContext:
    """Return a client context that trusts the CAs in ``file``, or else in ``HOLDFAST_CA``, or else the system's.

    It presents the certificate in ``HOLDFAST_CERT``, if that is set. Raises :class:`InvalidArgument` if a file is
    unusable.
    """
    return TrustStore(file).context


def _read_material(files: TlsFiles) -> TlsMaterial:
    """Read the files until two passes agree, because a pass may straddle a swap of the directory that holds them."""
    roles = [("certificate", files.certificate), ("key", files.key), (_CA_FILE, files.ca)]
    data: list[bytes] = []
    for _ in range(_READS_MAX):
        previous, data = data, [read_file(role, path) for role, path in roles if path is not None]
        if data == previous:
            break
    chain, key = parse_certificates("certificate", files.certificate, data[0]), parse_private_key(files.key, data[1])
    return TlsMaterial(files, chain, key, parse_certificates(_CA_FILE, files.ca, data[2]) if files.ca else ())


def _build_listening_context(material: TlsMaterial) -> ssl.SSLContext:
    context = _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), material)
    # Disable session resumption, which would admit clients that the current CA no longer trusts.
    context.num_tickets = 0
    if material.ca_certs:
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def _build_dialling_context(material: TlsMaterial) -> ssl.SSLContext:
    return _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), material)


def _configure_context(context: ssl.SSLContext, material: TlsMaterial) -> ssl.SSLContext:
    files = material.files
    try:
        _load_cert_chain(context, join_pem(material.chain), material.key)
    except OSError as error:
        raise TlsUnusable(_explain_chain_error(material, error)) from None
    if files.ca is not None:
        with _ca_arguments(files.ca, material.ca_certs) as (cafile, cadata):
            context.load_verify_locations(cafile, cadata=cadata)
    return _restrict_protocols(context)


def _restrict_protocols(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols([ALPN])
    # Trust an intermediate CA by itself. Its root would admit everything else that the organization issues.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _load_cert_chain(context: ssl.SSLContext, chain: str, key: str) -> None:
    with as_file(chain + key) as path:
        context.load_cert_chain(path)


def _explain_chain_error(material: TlsMaterial, error: OSError) -> str:
    """Explain why OpenSSL rejected a certificate chain and its key."""
    files, reason = material.files, getattr(error, "reason", None)
    if reason not in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        return f"the certificate {files.certificate} and the key {files.key} cannot be loaded: {error}"
    for number, certificate in enumerate(material.chain[1:], 2):
        with contextlib.suppress(OSError):
            _load_cert_chain(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate.pem, material.key)
            return (
                f"the chain in {files.certificate} is in reversed or wrong order: the key {files.key} belongs to its "
                f"certificate {number}, but the server's own certificate must come first, followed by its issuers"
            )
    return f"the key {files.key} does not match the certificate {files.certificate}: use the key it was issued for"


@contextlib.contextmanager
def _ca_arguments(path: Path, ca_certs: tuple[Certificate, ...]) -> Iterator[tuple[Path | None, str | None]]:
    """Provide the ``cafile`` and ``cadata`` arguments of ``ssl``, and turn its errors into :class:`TlsUnusable`."""
    text = join_pem(ca_certs)
    try:
        if TRUSTED_LABEL in text:  # OpenSSL reads trust settings only from a file.
            with as_file(text) as file:
                yield file, None
        else:
            yield None, text
    except OSError as error:
        raise TlsUnusable(f"the {_CA_FILE} {path} cannot be loaded: {error}") from None


def _check_renewal(old: TlsMaterial, new: TlsMaterial) -> None:
    """Raise :class:`TlsUnusable` if a certificate that is valid now would be replaced by one that is not."""
    now, current, offered = datetime.datetime.now(datetime.UTC), old.chain[0], new.chain[0]
    if current.start <= now <= current.end:
        if offered.end < now:
            raise TlsUnusable(f"the certificate {new.files.certificate} expired on {offered.end}")
        if offered.start > now:
            raise TlsUnusable(f"the certificate {new.files.certificate} is not valid until {offered.start}")
    if new.files.ca is not None:
        _check_ca_renewal(new.files.ca, old.ca_certs, new.ca_certs)


def _check_ca_renewal(path: Path, old: tuple[Certificate, ...], new: tuple[Certificate, ...]) -> None:
    """Raise :class:`TlsUnusable` if CAs that have all expired would replace one that has not."""
    now, end = datetime.datetime.now(datetime.UTC), max(each.end for each in new)
    if end < now and any(each.end >= now for each in old):
        raise TlsUnusable(
            f"the {_CA_FILE} {path} contains only expired certificates, of which the last expired on {end}"
        )


class ReloadableTls:
    """TLS settings that follow their files, and keep the last usable contents while the files are unusable."""

    reload_error = ""
    """The reason why the latest reload failed, or an empty string if it succeeded."""

    def refresh(self, *, force: bool = False) -> bool:
        """Read the files, and return whether new contents are in force or an earlier failure has ended.

        Raises :class:`TlsUnusable` if the files are unusable. Every call retries, but a cause that persists is raised
        only once, unless ``force`` is set.
        """
        try:
            changed = self._load()
        except TlsUnusable as error:
            previous_error, self.reload_error = self.reload_error, str(error)
            if self.reload_error == previous_error and not force:
                return False
            raise
        previous_error, self.reload_error = self.reload_error, ""
        return changed or bool(previous_error)

    def _load(self) -> bool:
        """Put the files' contents in force, and return whether they have changed."""
        raise NotImplementedError

    def active_certificates(self) -> dict[Path, tuple[Certificate, ...]]:
        """Return the certificates that new connections use, by the file from which they were loaded."""
        raise NotImplementedError


class Certificates(ReloadableTls):
    """A server's current TLS contexts for one set of files.

    The constructor raises :class:`TlsUnusable` if the files are unusable. If they become unusable later, the previous
    contexts stay in use.
    """

    def __init__(self, files: TlsFiles) -> None:
        self.files = files
        self._checks: list[Callable[[TlsMaterial], None]] = []
        self._install(_read_material(files))

    def add_check(self, check: Callable[[TlsMaterial], None]) -> None:
        """Apply ``check``, which raises :class:`TlsUnusable`, to the current material and before every reload."""
        check(self.material)
        self._checks.append(check)

    def _load(self) -> bool:
        material = _read_material(self.files)
        if material == self.material:
            return False
        _check_renewal(self.material, material)
        for check in self._checks:
            check(material)
        self._install(material)
        return True

    def _install(self, material: TlsMaterial) -> None:
        self.server_context, self.dial_context = (
            _build_listening_context(material),
            _build_dialling_context(material) if material.ca_certs else None,
        )
        self.material = material

    def active_certificates(self) -> dict[Path, tuple[Certificate, ...]]:
        by_file = {self.files.certificate: self.material.chain}
        if self.files.ca is not None:
            by_file[self.files.ca] = by_file.get(self.files.ca, ()) + self.material.ca_certs
        return by_file

    def for_server(self, name: str, *other_names: str) -> LinkTls | None:
        """Return the TLS settings for connecting to a server with one of these names, or None without a CA."""
        return LinkTls(self.dial_context, name, other_names) if self.dial_context is not None else None

    def for_node(self, node: int, cluster: str, *, joined: bool = False) -> LinkTls | None:
        """Return the TLS settings for connecting to one node.

        ``joined`` says that the node is not in the formation, and so probably has only the shared name.
        """
        if joined:
            return self.for_any_node(cluster, [node])
        return self.for_server(node_name(node, cluster), any_node_name(cluster))

    def for_any_node(self, cluster: str, nodes: Sequence[int] = ()) -> LinkTls | None:
        """Return the TLS settings for connecting to an unknown node.

        The certificates of earlier releases lack the shared name, so the own names of ``nodes`` are accepted too.
        """
        return self.for_server(any_node_name(cluster), *(node_name(node, cluster) for node in nodes))


class TrustStore(ReloadableTls):
    """A client's TLS settings: the CAs by which it verifies routers, and the certificate that it presents, if any.

    The CAs are those in ``source``, or else in ``HOLDFAST_CA``, or else the system's. ``certificate`` and ``key``
    default to ``HOLDFAST_CERT`` and ``HOLDFAST_CERT_KEY``. A context as the ``source`` belongs to the application and
    is used unchanged.

    The constructor raises :class:`InvalidArgument` if a file is unusable. Without ``required``, connections fail until
    the files become usable.
    """

    def __init__(
        self,
        source: ssl.SSLContext | Path | str | None = None,
        *,
        required: bool = True,
        certificate: Path | str | None = None,
        key: Path | str | None = None,
    ) -> None:
        self._file: Path | None = None
        self._ca_file_bytes = b""
        self.ca_certs: tuple[Certificate, ...] = ()
        self._uses_system_cas = False
        self._own_files: TlsFiles | None = None
        self.own: TlsMaterial | None = None
        """The certificate chain and key that the client presents."""
        if isinstance(source, ssl.SSLContext):
            self.context = source
            return
        if not certificate and not key:
            certificate, key = read_env(CERT_VARIABLE), read_env(CERT_KEY_VARIABLE)
        if certificate:
            self._use_certificate(certificate, key or certificate, required=required)
        elif key:
            raise InvalidArgument(f"{CERT_KEY_VARIABLE} requires {CERT_VARIABLE}: set it to the certificate's file")
        if clean_input(str(source or "")) or (source := read_env(CA_VARIABLE)):
            self._use_ca_file(source or "", required=required)
        else:
            self._use_system_cas()

    def _use_certificate(self, certificate: Path | str, key: Path | str, *, required: bool) -> None:
        try:
            self._own_files = TlsFiles(parse_path(certificate).absolute(), parse_path(key).absolute())
            own = _read_material(self._own_files)
            _build_dialling_context(own)  # Check that the key belongs to the certificate.
            self.own = own
        except (ValueError, TlsUnusable) as error:
            if required:
                raise InvalidArgument(f"{CERT_VARIABLE} and {CERT_KEY_VARIABLE}: {error}") from None

    def _use_ca_file(self, file: Path | str, *, required: bool) -> None:
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            # The program may change its directory later. Do not resolve links, because they may be swapped.
            self._file = parse_path(file).absolute()
            self._load()
        except ValueError as error:
            raise InvalidArgument(f"{CA_VARIABLE} {error}") from None
        except TlsUnusable as error:
            if required:
                raise InvalidArgument(f"{CA_VARIABLE}: {error}") from None
        if self._file is not None and self._file.is_fifo():
            self._file = None  # A pipe can be read only once.

    def _use_system_cas(self) -> None:
        self._uses_system_cas = True
        if bundle := ssl.get_default_verify_paths().cafile:
            with contextlib.suppress(TlsUnusable):
                self._file, self._ca_file_bytes = Path(bundle).absolute(), read_file(_CA_FILE, Path(bundle))
        self._install((), self.own)

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection, after reading the files again."""
        try:
            self.refresh()
        except TlsUnusable as error:
            log.warning("certificates cannot be used: %s; the previous certificates stay in use", error)
        return self.context

    def _load(self) -> bool:
        own = _read_material(self._own_files) if self._own_files else None
        data, ca_certs = self._ca_file_bytes, self.ca_certs
        if self._file is not None and ((data := read_file(_CA_FILE, self._file)) != self._ca_file_bytes or not data):
            ca_certs = parse_certificates(_CA_FILE, self._file, data)
            _check_ca_renewal(self._file, self.ca_certs, ca_certs)
        elif own == self.own:
            return False
        if own is not None and self.own is not None:
            _check_renewal(self.own, own)
        self._install(ca_certs, own)
        self._ca_file_bytes = data
        return True

    def _install(self, ca_certs: tuple[Certificate, ...], own: TlsMaterial | None) -> None:
        if ca_certs:
            with _ca_arguments(self._file or Path(CA_VARIABLE), ca_certs) as (cafile, cadata):
                context = ssl.create_default_context(cafile=cafile, cadata=cadata)
                if self._uses_system_cas:
                    context.load_default_certs()
        else:
            context = ssl.create_default_context() if self._uses_system_cas else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context = _configure_context(context, own) if own is not None else _restrict_protocols(context)
        self.ca_certs, self.own = ca_certs, own

    def active_certificates(self) -> dict[Path, tuple[Certificate, ...]]:
        by_file = {self._file: self.ca_certs} if self._file and self.ca_certs and not self._uses_system_cas else {}
        if self.own is not None:
            by_file[self.own.files.certificate] = by_file.get(self.own.files.certificate, ()) + self.own.chain
        return by_file


ClientTls = TrustStore | ssl.SSLContext | None
"""The ways to configure a client's TLS. None selects ``HOLDFAST_CA`` or the system's CAs."""


def as_trust_store(tls: ClientTls) -> TrustStore:
    """Return ``tls`` as a :class:`TrustStore`."""
    return tls if isinstance(tls, TrustStore) else TrustStore(tls)


@dataclass(frozen=True, slots=True)
class LinkTls:
    """The TLS settings for one connection to a server. Its certificate must be issued for ``name``, whatever its
    address."""

    context: ssl.SSLContext
    name: str
    other_names: tuple[str, ...] = ()
    """Further acceptable names. Trying each costs another handshake."""


async def watch_certificates(
    certificates: Sequence[ReloadableTls],
    *,
    on_loaded: Callable[[], None],
    on_error: Callable[[str], None],
    now: asyncio.Event,
) -> None:
    """Check the files every ``TLS_LOOK_S``, and immediately when ``now`` is set. Runs until cancelled."""
    while True:
        try:
            async with asyncio.timeout(TLS_LOOK_S):
                await now.wait()
        except TimeoutError:
            pass
        requested = now.is_set()
        now.clear()
        for source in certificates:
            try:
                if source.refresh(force=requested) or requested:
                    on_loaded()
            except TlsUnusable as error:
                on_error(f"{error}; the previous certificates stay in use")


def peer_dns_names(transport: asyncio.BaseTransport | None) -> frozenset[str]:
    """Return the DNS names in the peer's verified certificate, or an empty set without TLS."""
    tls = transport.get_extra_info("ssl_object") if transport is not None else None
    certificate = tls.getpeercert() if tls is not None else None
    if not certificate:
        return frozenset()
    return frozenset(value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS")
