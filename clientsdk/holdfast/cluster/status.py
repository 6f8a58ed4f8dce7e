"""Fetches the status of a cluster from a router."""

from __future__ import annotations

import contextlib
import queue
import socket
import ssl
import threading
import time

import msgspec

from holdfast._transport.api_keys import key_source_of
from holdfast._transport.diagnosis import SILENCE_HINT, explain_dial_error, explain_handshake_failure, remedy_first
from holdfast._transport.dialing import STAGGER_S_MAX
from holdfast._transport.dns import lookup_limit_s, resolver
from holdfast._transport.url import Address, parse_url
from holdfast._util.fork import delaying_forks
from holdfast_common.protocol.errors import BadMessage, HoldfastError, Unavailable
from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Hello, Msg, Role, decode_refusal
from holdfast_common.protocol.security.tls import TrustStore, as_trust_store
from holdfast_common.protocol.status import ClusterStatus, GroupStatus, NodeStatus, Percentiles, RouterStatus
from holdfast_common.protocol.stream import Splitter, open_socket, pack
from holdfast_common.protocol.text.addresses import join_address

__all__ = ["ClusterStatus", "GroupStatus", "NodeStatus", "Percentiles", "RouterStatus", "fetch_status"]

_decode = msgspec.msgpack.Decoder(ClusterStatus).decode

_Target = tuple[str, int, str]
"""A router's host, its port, and one of its IP addresses, which is empty until the host has been resolved."""


def fetch_status(
    address: str | Address, api_key: str, *, timeout_s: float = 10.0, tls: ssl.SSLContext | None = None
) -> ClusterStatus:
    """Fetch the status of a cluster from the first router that responds.

    Args:
        address: The service URL, such as ``holdfast://10.0.0.1:8420,10.0.0.2:8420``.
        api_key: The operator key for the full status, or a tenant's key for a summary.
        timeout_s: The seconds to wait for each router. The next router is tried while a slow one is still awaited.
        tls: The TLS context to use instead of the default, if the address requires TLS.

    Returns:
        The status of the router and of every node and replica.

    Raises:
        holdfast.InvalidArgument: The URL is invalid.
        holdfast.Unavailable: No router responded in time.
        holdfast.HoldfastError: The router rejected the request, for example because the key is invalid.
    """
    if isinstance(address, str):
        address = parse_url(address)
    trust = as_trust_store(tls) if address.tls else None
    results: queue.SimpleQueue[ClusterStatus | Exception | list[_Target]] = queue.SimpleQueue()

    def fetch(host: str, port: int, ip: str) -> None:
        try:
            results.put(_fetch(host, port, ip, api_key, timeout_s, trust) if ip else _resolve(host, port, timeout_s))
        except Exception as error:  # noqa: BLE001 - the calling thread raises it
            results.put(error)

    untried, in_flight = [(host, port, "") for host, port in address.endpoints], 0
    failures: list[str] = []
    while True:
        if untried:
            threading.Thread(target=fetch, args=untried.pop(0), name="holdfast status", daemon=True).start()
            in_flight += 1
        with contextlib.suppress(queue.Empty):
            result = results.get(timeout=STAGGER_S_MAX if untried else None)
            in_flight -= 1
            if isinstance(result, ClusterStatus):
                return result
            if isinstance(result, list):
                untried = sorted(result + untried, key=lambda target: resolver.is_missing(target[0]))
            elif not isinstance(result, Unavailable):
                raise result
            else:
                failures.append(str(result))
                if not (untried or in_flight):
                    raise Unavailable(remedy_first("; ".join(dict.fromkeys(failures)))) from result


def _resolve(host: str, port: int, timeout_s: float) -> list[_Target]:
    """Return a target for each address of the host, or raise :class:`Unavailable`."""
    try:
        addresses = resolver.resolve_blocking(host, port, lookup_limit_s(timeout_s), patience_s=timeout_s / 2)
    except OSError as error:
        raise _no_response(host, port, error.strerror or str(error)) from None
    return [(host, port, ip) for ip in addresses]


def _no_response(host: str, port: int, reason: str) -> Unavailable:
    return Unavailable(f"no router responds at {join_address(host, port)}: {reason}")


def _fetch(host: str, port: int, ip: str, api_key: str, timeout_s: float, tls: TrustStore | None) -> ClusterStatus:
    """Fetch the status from one router. Raises the router's error, or :class:`Unavailable` on a timeout."""
    deadline = time.monotonic() + timeout_s
    try:
        with contextlib.ExitStack() as stack:
            with delaying_forks(f"a connection attempt to {join_address(host, port)}"):
                stream: socket.socket = stack.enter_context(open_socket(ip, port, timeout_s))
                if tls is not None and port:
                    stream = stack.enter_context(tls.context.wrap_socket(stream, server_hostname=host))
            hello = encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key_source_of(api_key).candidates()[0]))
            try:
                stream.sendall(pack(Msg.HELLO, 0, 0, hello) + pack(Msg.STATUS, 0, 1, b""))
                return _read_status(stream, deadline)
            except (ConnectionError, ssl.SSLError) as error:
                reason = explain_handshake_failure(error.strerror or str(error), tls)
    except TimeoutError:
        reason = f"timed out {SILENCE_HINT}"
    except OSError as error:
        reason = explain_dial_error(error, tls) if tls is not None else error.strerror or str(error)
    except HoldfastError as error:
        if not resolver.is_missing(host):
            raise
        reason = f"the name no longer exists, and its last address refuses the client: {error}"
    except DECODE_ERRORS as error:
        raise BadMessage(f"the router at {join_address(host, port)} sent an invalid status: {error}") from None
    raise _no_response(host, port, reason)


def _read_status(stream: socket.socket, deadline: float) -> ClusterStatus:
    splitter = Splitter()
    while (remaining_s := deadline - time.monotonic()) > 0:
        stream.settimeout(remaining_s)
        data = stream.recv(1 << 16)
        if not data:
            raise ConnectionError("the router closed the connection")
        for kind, _, _, body in splitter.feed(data):
            if kind == Msg.REFUSED and body is not None:
                raise decode_refusal(body).error()
            if kind == Msg.STATUS and body is not None:
                return _decode(body)
    raise TimeoutError("timed out")
