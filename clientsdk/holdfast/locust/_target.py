"""Chooses the address and the TLS settings of a load test's clients."""

from __future__ import annotations

import re
import ssl
from functools import cache
from typing import Final

from holdfast.errors import InvalidArgument
from holdfast_common.protocol.redact import quoted, without_secrets
from holdfast_common.protocol.security import tls
from holdfast_common.protocol.security.pem import join_pem
from holdfast_common.protocol.security.tls import CA_VARIABLE, TrustStore
from holdfast_common.protocol.text.addresses import is_loopback, parse_host_port
from holdfast_common.protocol.text.values import clean_input, read_env

CERT_VARIABLE: Final = "HOLDFAST_LOCUST_CERT"
CERT_KEY_VARIABLE: Final = "HOLDFAST_LOCUST_CERT_KEY"
"""The variables that override ``HOLDFAST_CERT`` and ``HOLDFAST_CERT_KEY`` in a load test."""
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
_NEXT_URL: Final = re.compile(r"(,\W*)(?=https?://)", re.IGNORECASE)


def without_credentials(address: str) -> str:
    """Remove the user, the password and the query from each URL of an address, and hide any API key that remains."""
    return without_secrets(
        "".join(re.split(r"[?#]", _USER_INFO.sub(r"\1", url))[0] for url in _NEXT_URL.split(address))
    )


def urls_of(address: str) -> list[str]:
    """Split a comma-separated list of URLs, which may end with a comma."""
    return [clean_input(url).strip("\"'") for url in address.removesuffix(",").split(",")]


def interface_of(address: str) -> str:
    """Return the interface that the scheme of an address belongs to, or an empty string."""
    return _INTERFACES.get(_scheme(address), "")


def _scheme(address: str) -> str:
    return urls_of(clean_input(address))[0].partition("://")[0].lower()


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
    address = without_credentials(clean_input(configured).lstrip("\"'"))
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
            has_tls_settings = any(map(read_env, (CA_VARIABLE, tls.CERT_VARIABLE, CERT_VARIABLE)))
            secure = has_tls_settings or not is_loopback(parse_host_port(address)[0])
        except ValueError as error:
            raise InvalidArgument(f"{ADDRESS_VARIABLES['grpc']}: {error}") from None
    return f"{'grpcs' if secure else 'grpc'}://{address}"


@cache
def trust_store(interface: str) -> TrustStore:
    """Return the TLS settings of one interface's clients. Raises :class:`InvalidArgument`."""
    certificate, key = read_env(CERT_VARIABLE), read_env(CERT_KEY_VARIABLE)
    if key and not certificate:
        raise InvalidArgument(f"{CERT_KEY_VARIABLE} requires {CERT_VARIABLE}")
    return TrustStore(certificate=certificate, key=key)


def http_context() -> ssl.SSLContext:
    """Return the context for a new HTTP connection. Raises :class:`InvalidArgument`."""
    context = trust_store("http").current()
    context.set_alpn_protocols(["http/1.1"])
    return context


def grpc_credentials() -> tuple[bytes | None, bytes | None, bytes | None]:
    """Return the CAs, the private key and the certificate chain for a new gRPC channel, as PEM."""
    trust = trust_store("grpc")
    context = trust.current()
    cas = join_pem(trust.ca_certs) or "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(binary_form=True)))
    key, chain = (trust.own.key.encode(), join_pem(trust.own.chain).encode()) if trust.own else (None, None)
    return cas.encode() or None, key, chain
