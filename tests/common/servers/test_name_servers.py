"""Links between servers while the name servers fail or are slow."""

import asyncio
import socket

import pytest
import uvloop

from holdfast_common.protocol.stream import Connection
from holdfast_common.servers import links
from tests.support.name_server import NameServer
from tests.support.polling import until


@pytest.fixture
async def dns(monkeypatch):
    dns = NameServer(monkeypatch)
    yield dns
    dns.recover()


@pytest.mark.parametrize("fault", [NameServer.fail, NameServer.hang])
async def test_last_answer_serves_every_port_until_the_name_has_moved(dns, fault):
    name = dns.add("127.0.0.2")
    assert await links.resolve(f"{name}:1") == ["127.0.0.2:1"]
    fault(dns)
    dns.addresses[name] = ["127.0.0.3"]
    assert await links.resolve(f"{name}:2") == ["127.0.0.2:2"]
    dns.recover()
    async with asyncio.timeout(10):
        while await links.resolve(f"{name}:2") != ["127.0.0.3:2"]:
            await asyncio.sleep(0.01)


async def test_lookup_outlives_the_attempts_that_time_out(dns):
    address = f"{dns.add('127.0.0.2')}:1"
    dns.hang()
    for _ in range(3):
        assert "timed out" in str((await links.resolve_all([address], 0.01))[1][address])
    await until(lambda: dns.queries)
    dns.recover()
    assert await links.resolve(address) == ["127.0.0.2:1"]
    assert len(dns.queries) == 1


async def test_prefetched_name_resolves_after_the_name_server_has_failed(dns):
    address = f"{dns.add('127.0.0.2')}:1"
    links.prefetch(address)
    await until(lambda: dns.queries)
    dns.fail()
    assert await links.resolve(address) == ["127.0.0.2:1"]


def test_link_to_one_of_several_addresses_needs_no_resolver_under_uvloop():
    class Loop(uvloop.Loop):
        async def getaddrinfo(self, host, port, **_):
            assert host == "node.test", "this lookup would wait behind those that hang"
            return [((ip, port),) for ip in ("127.0.0.2", "127.0.0.1")]

    async def connect(port):
        link = await links.open_link(lambda: Connection(lambda *_: None, lambda *_: None), f"node.test:{port}", None)
        link.abort()
        assert link.peer == f"127.0.0.1:{port}"

    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(connect(server.getsockname()[1]))


async def test_dialer_reports_a_lookup_that_times_out(dns, monkeypatch):
    monkeypatch.setattr(links, "LINK_DIAL_S", 0.01)
    name, errors = dns.add("127.0.0.2"), asyncio.Queue()
    dns.hang()
    unused = dict.fromkeys(("hello", "on_welcome", "on_message", "on_closed"))
    dialer = links.Dialer(lambda: f"{name}:1", tls=lambda: None, on_error=errors.put_nowait, **unused)
    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        dialing = tasks.create_task(dialer.run())
        assert f"DNS lookup of {name} timed out" in await errors.get()
        dialing.cancel()
