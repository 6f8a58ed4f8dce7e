"""Explains why a connection to a router failed. The SDK, the admin client and ``holdfast status`` share these texts."""

from __future__ import annotations

import datetime
import ssl
from typing import Final

from holdfast_common.protocol.security.tls import (
    CA_VARIABLE,
    CERT_KEY_VARIABLE,
    CERT_VARIABLE,
    FOR_ANOTHER_HOST,
    OUTSIDE_VALIDITY,
    TrustStore,
)
from holdfast_common.protocol.stream import SDK_PORT_ADVICE

SILENCE_HINT: Final = f"(does a firewall block the port?) (if this is the port for Redis clients: {SDK_PORT_ADVICE})"
"""The advice after a timeout. A Redis port does not respond to HELLO, because it waits for the end of a line."""
_TLS_REMEDY: Final = "if the router uses TLS, the URL must start with holdfasts://; "


def remedy_first(message: str) -> str:
    """Move the advice to use TLS from the failures of single routers to the start of the whole message."""
    return _TLS_REMEDY + message.replace(_TLS_REMEDY, "") if _TLS_REMEDY in message else message


def explain_handshake_failure(reason: str, tls: TrustStore | None) -> str:
    """Describe a connection that closed before the router sent anything."""
    reason += " without a response (the router may be waiting for 'holdfast init' or for its nodes: see its log)"
    if tls is None:
        # A TLS router does this when a client connects without TLS, because it can neither read nor respond.
        return _TLS_REMEDY + reason
    return (
        f"{reason} (the router may require a client certificate that it trusts: {_fix(tls)}) "
        f"(if this is the port for gRPC: {SDK_PORT_ADVICE})"
    )


def _fix(tls: TrustStore) -> str:
    """Return the advice for a client whose certificate a router may have rejected."""
    if tls.reload_error:
        return tls.reload_error
    if tls.own is None:
        return f"set {CERT_VARIABLE} and {CERT_KEY_VARIABLE} to the files of a certificate and its key"
    file, end = tls.own.files.certificate, min(each.end for each in tls.own.chain)
    if end < datetime.datetime.now(datetime.UTC):
        return f"renew {file}, which expired on {end}"
    return f"{file} must allow client authentication, and its chain must lead to a CA in the router's --tls-client-ca"


def explain_dial_error(error: Exception, tls: TrustStore | None) -> str:
    """Describe a connection error, and point to TLS if that is the likely cause."""
    if isinstance(error, ssl.SSLCertVerificationError):
        fix = f"set {CA_VARIABLE} to the CA's certificate file, or pass an SSLContext that trusts it as tls="
        if error.verify_code in OUTSIDE_VALIDITY:
            fix = "renew the certificate, or correct this machine's clock"
        elif error.verify_code in FOR_ANOTHER_HOST:
            fix = (
                "use a host that the certificate names, or add this one with 'holdfast certs --add-host HOST "
                "--cluster NAME --out EXISTING_DIR' and copy router.pem and its key to the routers; "
                f"if this is a node's port: {SDK_PORT_ADVICE}"
            )
        elif tls is not None and tls.reload_error:
            fix = tls.reload_error
        return f"TLS: the router's certificate cannot be verified: {error.verify_message} ({fix})"
    # A router without TLS may simply close the connection, even before its error message has been read.
    hung_up = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
    if isinstance(error, ssl.SSLError) or (tls is not None and hung_up):
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None)
        detail = reason or "the router closed the connection"
        return f"TLS: {detail} (if the router does not use TLS, the URL must start with holdfast://)"
    return str(error) or f"timed out while connecting{'' if tls is None else ' with TLS'} {SILENCE_HINT}"
