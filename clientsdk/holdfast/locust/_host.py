"""The process that runs the clients for one Locust process: ``python -m holdfast.locust._host FD``.

Locust replaces the sockets, threads and locks of its process with gevent's. An asyncio loop there would share gevent's
hub or block it, and uvloop and gRPC, which are written in C, would bypass it. ``holdfast.sync`` would also run on the
patched sockets, and gRPC has only an experimental gevent mode.

The clients therefore run in this separate process, as they would in an application. Nothing is patched here, the loop
is uvloop if it is installed, and latencies do not include waiting for other greenlets. When Locust closes its end of
the socket, the process releases the remaining locks and exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import sys
import time
from collections import defaultdict
from collections.abc import Coroutine
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from holdfast._transport.url import key_of, parse_url
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.redact import quoted, without_secrets
from holdfast_common.protocol.text.addresses import join_address, parse_host_port
from holdfast_common.protocol.text.values import read_env

from . import _sdk
from ._http import HttpClient, Router
from ._leases import Leases
from ._messages import CLOSE, IS_CONNECTED, LENGTH_PREFIX, OPEN, Request, Result, encode_frame
from ._results import CONNECTION_FAILED, RequestFailed
from ._target import CERT_VARIABLE, http_context, interface_of, trust_store, urls_of

TIMEOUT_S: Final = 15.0
"""The deadline of an operation, in addition to the time that it may wait for a lock."""
EXIT_IDLE_S: Final = 3.0
"""The time without any response after which an exiting process cancels the acquires that are still waiting."""


class ClientHost:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._clients: dict[int, Any] = {}
        self._tasks: dict[int, set[asyncio.Task[None]]] = defaultdict(set)
        """The requests in progress, by caller."""
        self._waiting_tasks: set[asyncio.Task[None]] = set()
        """The requests in progress that may wait for a lock."""
        self._leases: dict[int, Leases] = {}
        """The leases of the HTTP and gRPC callers. The SDK releases its own when it is closed."""
        self._close_tasks: dict[int, asyncio.Task[None]] = {}

    async def serve(self) -> None:
        """Run the Locust users' requests until Locust disconnects, and then close every user's client."""
        decode = msgspec.msgpack.Decoder(Request).decode
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                (length,) = LENGTH_PREFIX.unpack(await self._reader.readexactly(LENGTH_PREFIX.size))
                request = decode(await self._reader.readexactly(length))
                if request.verb == CLOSE:
                    self._start_closing(request.caller)
                else:
                    self._start_request(request)
        for caller_id in list(self._tasks):
            self._start_closing(caller_id)
        while self._close_tasks:
            pending = [*self._close_tasks.values(), *self._waiting_tasks]
            done, _ = await asyncio.wait(pending, timeout=EXIT_IDLE_S, return_when=asyncio.FIRST_COMPLETED)
            if not done:  # Other programs hold these locks.
                for task in self._waiting_tasks:
                    task.cancel()

    def _start_request(self, request: Request) -> None:
        task = asyncio.create_task(self._respond(request))
        self._tasks[request.caller].add(task)
        task.add_done_callback(self._tasks[request.caller].discard)
        if request.arguments.get("wait_s"):
            self._waiting_tasks.add(task)
            task.add_done_callback(self._waiting_tasks.discard)

    def _start_closing(self, caller_id: int) -> None:
        if caller_id not in self._close_tasks:
            self._close_tasks[caller_id] = asyncio.create_task(self._close(caller_id))
            self._close_tasks[caller_id].add_done_callback(lambda _: self._close_tasks.pop(caller_id))

    async def _close(self, caller_id: int) -> None:
        """Release the locks and sessions of one Locust user, and close its client."""
        requests, client = self._tasks.pop(caller_id, set()), self._clients.pop(caller_id, None)
        if leases := self._leases.pop(caller_id, None):
            # Let the requests finish, because cancelling one would drop a grant that is already on its way.
            while pending := set(requests):
                await leases.end_all()
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            await leases.end_all()
        for task in requests:
            task.cancel()
        if client:
            await client.close()

    async def _respond(self, request: Request) -> None:
        value, error_fields = None, ("", "", 0)
        started_at = time.perf_counter()
        try:
            async with asyncio.timeout(request.arguments.get("wait_s", 0) + TIMEOUT_S):
                value = await self._execute(request)
        except Exception as error:  # noqa: BLE001 - the waiting user counts every error
            failure = _failure_of(error)
            error_fields = (failure.code, without_secrets(failure.text), failure.retry_after_ms)
        took_ms, throttled = 1000 * (time.perf_counter() - started_at), 0
        if isinstance(client := self._clients.get(request.caller), _sdk.SdkClient):
            throttled, client.throttled_count = client.throttled_count, 0
        if not self._writer.is_closing():
            self._writer.write(encode_frame(Result(request.number, took_ms, value, *error_fields, throttled)))

    async def _execute(self, request: Request) -> Any:
        """Run an operation on a Locust user's client. ``through`` names the interface: SDK, HTTP or gRPC."""
        if request.verb == OPEN:
            self._clients[request.caller] = await _connect(**request.arguments)
            if request.arguments["through"] != "sdk":
                self._leases[request.caller] = Leases(self._clients[request.caller])
            return None
        client, leases = self._clients[request.caller], self._leases.get(request.caller)
        if request.verb == IS_CONNECTED:
            # The other clients do not wait for a connection, and so have already reported its loss.
            return not isinstance(client, _sdk.SdkClient) or client.is_connected()
        result = await getattr(client, request.verb.replace(" ", "_"))(**request.arguments)
        if leases:
            leases.record(request.verb, request.arguments, result)
        return result


def _failure_of(error: Exception) -> RequestFailed:
    if isinstance(error, RequestFailed):
        return error
    if isinstance(error, InvalidArgument):
        return RequestFailed("invalid-argument", str(error))
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = "HOLDFAST_CA must name the CA that issued it, and the address must be one that it lists"
        return RequestFailed(CONNECTION_FAILED, f"the certificate is not trusted ({error.verify_message}): {advice}")
    if isinstance(error, OSError):
        return RequestFailed(CONNECTION_FAILED, str(error) or "no response in time")
    return RequestFailed("load-test-error", repr(error))


async def _connect(through: str, address: str, api_key: str | None) -> Any:
    """Return a client that has reached the service."""
    if through == "sdk":
        has_certificate = address and parse_url(address).tls and read_env(CERT_VARIABLE)
        return await _sdk.connect(address or None, api_key, trust_store("sdk").current() if has_certificate else None)
    client: Any
    if through == "http":
        first, *others = (
            Router(endpoint, http_context if secure else None, base)
            for endpoint, secure, base in (_parse_address(through, url) for url in urls_of(address))
        )
        client = HttpClient(first.address, key_of(api_key), first.tls, first.base, others)
    else:
        from . import _grpc  # noqa: PLC0415 - the import is slow, and most runs do not need it

        endpoint, secure, _ = _parse_address(through, address)
        client = await _grpc.connect(join_address(*endpoint), key_of(api_key), tls=secure)
    try:
        await client.probe()
    except BaseException:
        await client.close()
        raise
    return client


def _parse_address(through: str, address: str) -> tuple[tuple[str, int], bool, str]:
    """Return the host and port of a URL, whether it uses TLS, and its path. Raises :class:`InvalidArgument`."""
    try:
        url = urlsplit(address)
        secure = url.scheme.endswith("s")
        endpoint = parse_host_port(url.netloc, port_default=443 if secure else 80)
    except ValueError as error:
        raise InvalidArgument(f"in {quoted(address)}, {error}") from None
    if interface_of(address) != through:
        raise InvalidArgument(f"the address must begin with {through}:// or {through}s://, got {quoted(address)}")
    return endpoint, secure, url.path.rstrip("/")


async def _serve(descriptor: int) -> None:
    await ClientHost(*await asyncio.open_connection(sock=socket.socket(fileno=descriptor))).serve()


def _run_event_loop(coroutine: Coroutine[Any, Any, None]) -> None:
    try:
        import uvloop  # noqa: PLC0415 - only the "server" extra installs it
    except ModuleNotFoundError:
        asyncio.run(coroutine)
    else:
        uvloop.run(coroutine)


if __name__ == "__main__":
    _run_event_loop(_serve(int(sys.argv[1])))
