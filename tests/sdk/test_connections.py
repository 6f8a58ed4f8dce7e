"""Connections that fail silently, cancelled background tasks, lazy connecting and host names with several addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import holdfast
from holdfast._client.connecting import Connecting
from holdfast._transport.aio import AsyncTransport
from holdfast._transport.url import Address
from tests.sdk.service import KEY, Service
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.proxy import Proxy


class Relay(Proxy):
    """A proxy in front of a service."""

    def __init__(self, service: Service, host: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__()
        self.server = service.url.removeprefix("holdfast://")
        self.port = self.forward(self.server, host, port)
        self.url = f"holdfast://{host}:{self.port}"


@pytest.fixture
def relay(service: Service) -> Iterator[Relay]:
    with Relay(service) as relay:
        yield relay


async def test_waiter_gets_its_grant_after_connection_silently_drops(client: holdfast.Client, relay: Relay) -> None:
    async with holdfast.connect(relay.url, KEY) as behind:
        held = await client.lock("a").acquire()
        waiting = asyncio.create_task(behind.lock("a", ttl=600).acquire())
        while not (await client.get("a")).waiters:
            await asyncio.sleep(0.01)
        relay.silence(requests=True)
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
        relay.reset()
        async with client.lock("a", wait=5):
            pass


async def test_client_tries_every_address_of_a_host_name(service: Service) -> None:
    async def lookup(host: str, port: int) -> list[str]:
        assert host == "routers.test"
        return ["127.0.0.2", "127.0.0.1"]

    with Relay(service, "127.0.0.2", *free_ports(1)) as deaf, Relay(service, port=deaf.port):
        deaf.drop_everything()
        address = Address((("routers.test", deaf.port),), tls=False)
        async with Connecting(AsyncTransport(address, KEY, 10.0, None, lookup=lookup)) as client, client.lock("a"):
            await until(lambda: deaf.connections)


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
    relay.close()
    states: asyncio.Queue[bool] = asyncio.Queue()
    async with holdfast.connect(relay.url, KEY, timeout=0.3, lazy=True) as client:
        client.on_connection(states.put_nowait)
        assert not client.connected
        for call in (client.get("a"), client.lock("a").acquire(), client.lock("a", wait=0.1).acquire()):
            with pytest.raises(holdfast.Unavailable):
                await call
        relay.forward(relay.server, port=relay.port)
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
    relay.close()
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
        relay.close()
        while client.connected:
            await asyncio.sleep(0.001)
        async with asyncio.timeout(10):
            with pytest.raises(holdfast.Unavailable, match=r"a router within 0\.1 s"):
                await client.lock("a", wait=0.1).acquire()
    assert [record.name for record in caplog.records if "lost the connection" in record.getMessage()] == ["holdfast"]
