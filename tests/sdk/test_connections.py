"""Connections that fail silently, cancelled background tasks, lazy connecting and host names with several addresses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import holdfast
from holdfast._client.connecting import Connecting
from holdfast._transport.aio import Link
from holdfast._transport.url import Address
from tests.sdk.service import KEY, Service


class Relay:
    """A TCP proxy in front of a service. Like a NAT, it can silently drop the traffic of existing connections."""

    def __init__(self, service: Service) -> None:
        self._port = int(service.url.rpartition(":")[2])
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: list[asyncio.StreamWriter] = []
        self._forgotten: set[asyncio.StreamWriter] = set()
        self.accepted = 0
        self.deaf = False

    async def start(self, host: str = "127.0.0.1", port: int = 0) -> None:
        self._server = await asyncio.start_server(self._accept, host, port)
        self.port = self._server.sockets[0].getsockname()[1]
        self.url = f"holdfast://{host}:{self.port}"

    def forget(self) -> None:
        self._forgotten.update(self._writers)

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    async def stop(self) -> None:
        self._server.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self._writers.append(writer)
        if not self.deaf:
            self._tasks.add(asyncio.create_task(self._pass_on(reader, writer)))

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers.append(back)
        await asyncio.gather(self._pump(reader, back), self._pump(there, writer))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                if writer not in self._forgotten:
                    writer.write(data)
        except OSError:
            pass
        if writer not in self._forgotten:
            writer.close()


@pytest.fixture
async def relay(service: Service) -> AsyncIterator[Relay]:
    relay = Relay(service)
    await relay.start()
    yield relay
    await relay.stop()


async def test_waiter_gets_its_grant_after_connection_silently_drops(client: holdfast.Client, relay: Relay) -> None:
    async with holdfast.connect(relay.url, KEY) as behind:
        held = await client.lock("a").acquire()
        waiting = asyncio.create_task(behind.lock("a", ttl=600).acquire())
        while not (await client.get("a")).waiters:
            await asyncio.sleep(0.01)
        relay.forget()
        await held.release()
        async with asyncio.timeout(20):
            assert (await waiting).held


async def test_client_reconnects_after_its_tasks_are_cancelled(relay: Relay) -> None:
    before = asyncio.all_tasks()
    async with holdfast.connect(relay.url, KEY) as client:
        for task in asyncio.all_tasks() - before:
            if "holdfast" in task.get_name():
                task.cancel()
        await asyncio.sleep(0)
        relay.cut()
        async with client.lock("a", wait=5):
            pass


async def test_client_tries_every_address_of_a_host_name(service: Service) -> None:
    deaf, alive = Relay(service), Relay(service)
    deaf.deaf = True
    await deaf.start("127.0.0.2")
    await alive.start("127.0.0.1", deaf.port)

    async def lookup(host: str, port: int) -> list[str]:
        assert host == "routers.test"
        return ["127.0.0.2", "127.0.0.1"]

    address = Address((("routers.test", deaf.port),), tls=False)
    try:
        async with Connecting(Link(address, KEY, 10.0, None, lookup=lookup)) as client, client.lock("a"):
            assert deaf.accepted
    finally:
        await deaf.stop()
        await alive.stop()


async def test_dns_lookup_works_while_default_executor_is_full(service: Service) -> None:
    loop = asyncio.get_running_loop()
    held = asyncio.Event()
    blocked = [
        loop.run_in_executor(None, lambda: asyncio.run_coroutine_threadsafe(held.wait(), loop).result())
        for _ in range(40)
    ]
    port = service.url.rpartition(":")[2]
    try:
        async with holdfast.connect(f"holdfast://localhost:{port}", KEY) as client, client.lock("a"):
            pass
    finally:
        held.set()
        await asyncio.gather(*blocked)


async def test_lazy_client_raises_unavailable_until_service_starts(relay: Relay) -> None:
    await relay.stop()
    states: asyncio.Queue[bool] = asyncio.Queue()
    async with holdfast.connect(relay.url, KEY, timeout=0.3, lazy=True) as client:
        client.on_connection(states.put_nowait)
        assert not client.connected
        for call in (client.get("a"), client.lock("a").acquire(), client.lock("a", wait=0.1).acquire()):
            with pytest.raises(holdfast.Unavailable):
                await call
        await relay.start("127.0.0.1", relay.port)
        async with asyncio.timeout(10):
            assert await states.get()
            async with client.lock("a") as lock:
                assert await client.check(lock.id)


async def test_tasks_sharing_a_lock_on_lazy_client_all_acquire_it(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, lazy=True) as client:
        lock = client.lock("a")

        async def work() -> int:
            async with lock:
                return lock.token

        assert len(set(await asyncio.gather(*(work() for _ in range(4))))) == 4


async def test_cached_get_or_watch_can_be_first_call_of_lazy_client(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, lazy=True) as client:
        assert not (await client.get("a", cache=True)).held
    async with holdfast.connect(service.url, KEY, lazy=True) as client, asyncio.timeout(10):
        assert not (await anext(client.watch("a"))).held
    async with holdfast.connect(service.url, KEY, lazy=True) as client, asyncio.timeout(10):
        watch = client.watch(prefix="a")
        async with client.lock("a/1"):
            assert (await anext(watch)).name == "a/1"


async def test_watch_on_lazy_client_raises_unavailable_without_service(relay: Relay) -> None:
    await relay.stop()
    async with holdfast.connect(relay.url, KEY, timeout=0.3, lazy=True) as client, asyncio.timeout(10):
        with pytest.raises(holdfast.Unavailable):
            await anext(client.watch("a"))


async def test_lazy_client_with_wrong_key_raises_on_every_call(service: Service) -> None:
    async with holdfast.connect(service.url, "hf_wrong_key", lazy=True) as client:
        for _ in range(2):
            with pytest.raises(holdfast.Unauthenticated):
                await client.get("a")


async def test_acquire_during_an_outage_fails_after_its_wait_time_and_not_after_the_request_timeout(
    relay: Relay, caplog: pytest.LogCaptureFixture
) -> None:
    async with holdfast.connect(relay.url, KEY, timeout=20) as client:
        await relay.stop()
        while client.connected:
            await asyncio.sleep(0.001)
        async with asyncio.timeout(10):
            with pytest.raises(holdfast.Unavailable, match=r"a router within 0\.1 s"):
                await client.lock("a", wait=0.1).acquire()
    assert [record.name for record in caplog.records if "lost the connection" in record.getMessage()] == ["holdfast"]
