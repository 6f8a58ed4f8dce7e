"""Chooses the address and the TLS settings of a load test's clients."""

from __future__ import annotations

import re
import ssl
from functools import cache
from typing import Final

from holdfast.errors import InvalidArgument
from holdfast.protocol.redact import quoted, without_secrets
from holdfast.protocol.security._pem import as_file, join_pem
from holdfast.protocol.security.tls import CA_VARIABLE, Certificates, TlsFiles, TlsUnusable, TrustStore
from holdfast.protocol.text.addresses import is_loopback, parse_host_port
from holdfast.protocol.text.values import clean_input, parse_path, read_env

CERT_VARIABLE: Final = "HOLDFAST_LOCUST_CERT"
CERT_KEY_VARIABLE: Final = "HOLDFAST_LOCUST_CERT_KEY"
ADDRESS_VARIABLES: Final = {"sdk": "HOLDFAST_URL", "http": "HOLDFAST_HTTP_URL", "grpc": "HOLDFAST_GRPC"}
"""The environment variable with the address of each interface."""
_INTERFACES: Final = {
    "holdfast": "sdk",
    "holdfasts": "sdk",
    "holdfast+unix": "sdk",
    "http": "http",
    "https": "http",
    "grpc": "grpc",
    "grpcs": "grpc",
}
_USER_INFO: Final = re.compile(r"\A((?:[\w+]+://)?+)(?!/).*@", re.DOTALL)


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from an address, and hide any API key that remains."""
    return without_secrets(re.split(r"[?#]", _USER_INFO.sub(r"\1", address))[0])


def interface_of(address: str) -> str:
    """Return the interface that the scheme of an address belongs to, or an empty string."""
    return _INTERFACES.get(_scheme(address), "")


def _scheme(address: str) -> str:
    return clean_input(address).partition("://")[0].lower()


def _is_secure(address: str) -> bool:
    return _scheme(address) in ("holdfasts", "https", "grpcs")


def address_of(interface: str, *hosts: str) -> str:
    """Return the first of ``hosts`` that belongs to an interface, or else the address in the interface's variable.

    The address is empty if the SDK is to find a local cluster. Raises :class:`InvalidArgument`.
    """
    if interface not in ADDRESS_VARIABLES:
        raise InvalidArgument(f"through must be 'sdk', 'http' or 'grpc', got {quoted(interface)}")
    for host in hosts:
        if host and not interface_of(host):
            raise InvalidArgument(
                f"the host must be a holdfast[s]://, http[s]:// or grpc[s]:// URL, got {quoted(host)}"
            )
    configured = next((host for host in hosts if interface_of(host) == interface), "") or read_env(
        ADDRESS_VARIABLES[interface]
    )
    address = without_credentials(clean_input(configured))
    if interface == "sdk":
        return address
    if not address:
        raise InvalidArgument(
            f"no address: set {ADDRESS_VARIABLES[interface]}, or pass --host {interface}s://HOST:PORT"
        )
    return grpc_url(address, *hosts) if interface == "grpc" else address


def grpc_url(address: str, *hosts: str) -> str:
    """Add ``grpc://`` or ``grpcs://`` to a gRPC address that has no scheme. Raises :class:`InvalidArgument`.

    A router uses TLS on all its ports or on none, so the first URL of another interface decides. Without one, only a
    loopback address with no TLS settings is unencrypted.
    """
    if "://" in address:
        return address
    others = (*hosts, read_env(ADDRESS_VARIABLES["http"]), read_env(ADDRESS_VARIABLES["sdk"]))
    if other := next((url for url in others if interface_of(url) and _scheme(url) != "holdfast+unix"), ""):
        secure = _is_secure(other)
    else:
        try:
            secure = bool(read_env(CA_VARIABLE) or read_env(CERT_VARIABLE)) or not is_loopback(
                parse_host_port(address)[0]
            )
        except ValueError as error:
            raise InvalidArgument(f"{ADDRESS_VARIABLES['grpc']}: {error}") from None
    return f"{'grpcs' if secure else 'grpc'}://{address}"


@cache
def client_certificate() -> tuple[str, str] | None:
    """Return the client's certificate chain and private key as PEM, if any. Raises :class:`InvalidArgument`."""
    certificate, key = read_env(CERT_VARIABLE), read_env(CERT_KEY_VARIABLE)
    if not certificate and not key:
        return None
    if not certificate:
        raise InvalidArgument(f"{CERT_KEY_VARIABLE} requires {CERT_VARIABLE}")
    try:
        material = Certificates(TlsFiles(parse_path(certificate), parse_path(key or certificate))).material
    except (TlsUnusable, ValueError) as error:
        raise InvalidArgument(f"{CERT_VARIABLE}: {error}") from None
    return join_pem(material.chain), material.key


@cache
def tls_context(alpn: str = "") -> ssl.SSLContext:
    """Return a context that verifies the router, and presents the client certificate if there is one.

    ``alpn`` replaces the SDK's application protocol. Raises :class:`InvalidArgument`.
    """
    context = TrustStore().context
    if alpn:
        context.set_alpn_protocols([alpn])
    if chain_and_key := client_certificate():
        with as_file("".join(chain_and_key)) as path:
            context.load_cert_chain(path)
    return context


@cache
def trusted_cas_pem() -> str:
    """Return the CAs of ``HOLDFAST_CA``, or else those of the system, as PEM. Raises :class:`InvalidArgument`."""
    trust = TrustStore()
    configured_pem = "".join(map(join_pem, trust.active_certificates().values()))
    return configured_pem or "".join(map(ssl.DER_cert_to_PEM_cert, trust.context.get_ca_certs(binary_form=True)))
