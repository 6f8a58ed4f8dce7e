"""The process that runs the SDK and gRPC clients for one Locust process: ``python -m loadtests.locust.host FD``.

Locust replaces the sockets, threads and locks of its process with gevent's. An asyncio loop there would share gevent's
hub or block it, and uvloop and gRPC, which are written in C, would bypass it. ``holdfast.sync`` would also run on the
patched sockets, and gRPC has only an experimental gevent mode.

The clients therefore run in this separate process, as they would in an application. Nothing is patched here, the loop
is uvloop if it is installed, and latencies do not include waiting for other greenlets. The process exits when Locust
closes its end of the socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import time
from collections.abc import Coroutine
from typing import Any

import msgspec

from loadtests.harness.clients import grpc_client, sdk_client
from loadtests.harness.clients.base import RequestFailed

from .host_messages import CLOSE, HEAD, OPEN, Request, Result, framed

Calls = sdk_client.SdkClient | grpc_client.GrpcClient


class Host:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._callers: dict[int, Calls] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self) -> None:
        decode = msgspec.msgpack.Decoder(Request).decode
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                (length,) = HEAD.unpack(await self._reader.readexactly(HEAD.size))
                task = asyncio.create_task(self._respond(decode(await self._reader.readexactly(length))))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        await asyncio.gather(*(calls.close() for calls in self._callers.values()), return_exceptions=True)

    async def _respond(self, request: Request) -> None:
        began = time.perf_counter()
        try:
            value = await self._execute(request)
        except Exception as error:  # noqa: BLE001 - the waiting user counts every error
            took_ms = 1000 * (time.perf_counter() - began)
            why = error if isinstance(error, RequestFailed) else RequestFailed("load-test-error", repr(error))
            result = Result(request.number, took_ms, None, why.code, str(why), why.retry_after_ms)
        else:
            result = Result(request.number, 1000 * (time.perf_counter() - began), value)
        self._writer.write(framed(result))

    async def _execute(self, request: Request) -> Any:
        if request.verb == OPEN:
            self._callers[request.caller] = await _connect(**request.arguments)
            return None
        if request.verb == CLOSE:
            if calls := self._callers.pop(request.caller, None):
                await calls.close()
            return None
        return await getattr(self._callers[request.caller], request.verb.replace(" ", "_"))(**request.arguments)


async def _connect(through: str, address: str, api_key: str) -> Calls:
    return await (sdk_client.connect if through == "sdk" else grpc_client.connect)(address, api_key)


async def _serve(descriptor: int) -> None:
    await Host(*await asyncio.open_connection(sock=socket.socket(fileno=descriptor))).serve()


def _run(work: Coroutine[Any, Any, None]) -> None:
    try:
        import uvloop  # noqa: PLC0415 - only the "server" extra installs it
    except ModuleNotFoundError:
        asyncio.run(work)
    else:
        uvloop.run(work)


if __name__ == "__main__":
    _run(_serve(int(sys.argv[1])))
