"""Opens every kind of connection and call. The caller must hold the lock ``taken``, for which the waiters wait."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import grpc
from google.protobuf.duration_pb2 import Duration

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.v1 import locks_pb2, locks_pb2_grpc, recipes_pb2, recipes_pb2_grpc, sessions_pb2, sessions_pb2_grpc

STREAM = "Accept: text/event-stream"


class Calls:
    """The calls of one API key. ``cleanup`` ends them in an orderly way."""

    def __init__(self, cluster: LocalCluster, key: str, wait_s: int, cleanup: AsyncExitStack) -> None:
        self._cluster, self._key, self._wait_s, self._cleanup = cluster, key, wait_s, cleanup
        self._tls = ssl.create_default_context(cafile=cluster.authority)
        self.writers: list[asyncio.StreamWriter] = []
        self._locks: list[holdfast.Lock] = []
        self.waits: list[asyncio.Future[Any]] = []
        cleanup.push_async_callback(self._wait_for_ends)

    async def _wait_for_ends(self) -> None:
        for wait in self.waits:
            wait.cancel()
        await asyncio.gather(*self.waits, *(each.wait_closed() for each in self.writers), return_exceptions=True)

    async def send(self, url: str, data: str, expected: str = "", *, tls: bool = True) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port, ssl=self._tls if tls else None)
        self.writers.append(writer)
        self._cleanup.callback(writer.close)
        writer.write(data.encode())
        if expected:
            await reader.readuntil(expected.encode())

    def request(self, path: str, *headers: str, **fields: object) -> str:
        body = json.dumps(fields) if fields else ""
        start = f"{'POST' if fields else 'GET'} {path} HTTP/1.1", "Host: localhost", "Content-Type: application/json"
        return "\r\n".join(
            (*start, f"Authorization: Bearer {self._key}", f"Content-Length: {len(body)}", *headers, "", body)
        )

    async def open_http(self) -> None:
        request, wait_ms, heartbeat = self.request, 1000 * self._wait_s, f"{STREAM}; heartbeat=2"
        wait: dict[str, Any] = {"name": "taken", "wait_ms": wait_ms}
        requests = (
            (request("/v1/acquire", **wait) + request("/v1/locks"), ""),
            (request("/v1/acquire", f"Idempotency-Key: {uuid4()}", **wait), ""),
            (request("/v1/acquire", **wait)[:-3], ""),
            (request("/v1/batch", operations=[{"op": "acquire", **wait}]), ""),
            (request("/v1/hold", **wait), ""),
            (request("/v1/hold", heartbeat, resumable=True, **wait), ":\n\n"),
            (request("/v1/campaign", heartbeat, **wait), ":\n\n"),
            (request("/v1/once", heartbeat, every_ms=3_600_000, retry=True, **wait), "HTTP"),
            (request("/v1/claim", heartbeat, names=["taken"], wait_ms=wait_ms), ":\n\n"),
            (request("/v1/claim", heartbeat, prefix="jobs/", wait_ms=wait_ms), ":\n\n"),
            (request("/v1/hold", name="held/plain"), "granted"),
            (request("/v1/hold", name="held/resumable", resumable=True), "granted"),
            (request("/v1/hold", f"{STREAM}; max-step=0", name="held/step", resumable=True, ttl_ms=4000), "granted"),
            (request("/v1/watch?name=taken"), "event: lock"),
            (request("/v1/watch?prefix=t"), "event: lock"),
            (request("/v1/observe?name=taken"), "event: leader"),
            (request("/v1/sessions", ttl_ms=wait_ms), "}"),
            (request("/v1/locks", "Connection: upgrade", "Upgrade: h2c"), "}"),
            (request("/missing"), "404"),
        )
        await asyncio.gather(*(self.send(self._cluster.http_url, *each) for each in requests))

    async def open_redis(self) -> None:
        def command(*words: str) -> str:
            return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

        for data, expected in (
            (command("SET", "key", "a", "NX", "PX", "3000"), "+OK\r\n+OK"),
            (command("EVAL", "return redis.call('exists', KEYS[1])", "1", "other"), ":0"),
            (command("SUBSCRIBE", "channel"), "+OK"),
            (command("BLPOP", "signal", str(self._wait_s)), ""),
            (command("MULTI") + command("GET", "key"), "QUEUED"),
        ):
            await self.send(self._cluster.resp_url, command("AUTH", self._key) + data, expected)

    async def open_grpc(self) -> None:
        assert self._cluster.authority is not None
        credentials = grpc.ssl_channel_credentials(self._cluster.authority.read_bytes())
        channel = grpc.aio.secure_channel(self._cluster.grpc_address, credentials, [("grpc.enable_http_proxy", 0)])
        await self._cleanup.enter_async_context(channel)
        locks, recipes = locks_pb2_grpc.LockServiceStub(channel), recipes_pb2_grpc.RecipeServiceStub(channel)
        metadata, wait = (("authorization", f"Bearer {self._key}"),), Duration(seconds=self._wait_s)
        acquire = locks_pb2.AcquireRequest(name="taken", wait=wait)
        # The router shortens the waits that have a deadline.
        for timeout in (None, self._wait_s, self._wait_s + 0.2):
            options: dict[str, Any] = {"metadata": metadata, "timeout": timeout}
            for call in (
                locks.Acquire(acquire, **options),
                locks.Batch(locks_pb2.BatchRequest(operations=[locks_pb2.BatchOperation(acquire=acquire)]), **options),
                recipes.Claim(recipes_pb2.ClaimRequest(names=["taken"], wait=wait), **options),
                recipes.Campaign(recipes_pb2.CampaignRequest(name="taken", wait=wait), **options),
            ):
                self.waits.append(asyncio.ensure_future(call))
        attach: Any = sessions_pb2_grpc.SessionServiceStub(channel).Attach(metadata=metadata)
        await attach.write(sessions_pb2.AttachRequest(ttl=wait))
        streams: list[Any] = [
            attach,
            locks.Watch(locks_pb2.WatchRequest(name="taken"), metadata=metadata),
            recipes.Observe(recipes_pb2.ObserveRequest(name="taken"), metadata=metadata),
        ]
        for stream in streams:
            self._cleanup.callback(stream.cancel)
            await stream.read()

    async def open_sdk(self, url: str) -> None:
        client = await self._cleanup.enter_async_context(holdfast.connect(url, self._key))
        self.waits.append(asyncio.ensure_future(client.lock("taken").acquire(timeout=self._wait_s)))
        self._locks.append(await client.lock(f"held/{uuid4()}").acquire())
        watch: AsyncIterator[object] = client.watch("taken")
        await anext(watch)
        self.waits.append(asyncio.ensure_future(asyncio.wait_for(anext(watch), self._wait_s)))

    async def open_scrape(self, url: str) -> None:
        """Begin a request to a node's metrics port, which needs a client certificate."""
        files = self._cluster.directory / "tls"
        context = ssl.create_default_context(cafile=self._cluster.authority)
        context.check_hostname = False
        context.load_cert_chain(files / "client.pem", files / "client-key.pem")
        _, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port, ssl=context)
        self.writers.append(writer)
        self._cleanup.callback(writer.close)
        writer.write(b"GET /metrics HTTP/1.1\r\n")

    async def open_unfinished(self, *urls: str) -> None:
        """Stop before the TLS handshake and before the login."""
        for url in (self._cluster.url, self._cluster.http_url, self._cluster.resp_url):
            await self.send(url, "")
            await self.send(url, "", tls=False)
        for url in urls:
            await self.send(url, "", tls=False)
