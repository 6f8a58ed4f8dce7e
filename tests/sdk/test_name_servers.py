"""Clients and the agent's tunnels while the name servers fail or are slow."""

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast._transport.dns import resolver
from holdfast.cluster.status import fetch_status
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Msg, refusal_of
from holdfast_common.protocol.stream import pack
from tests.sdk.service import KEY
from tests.sdk.test_choosing_routers import agent_for
from tests.sdk.test_connections import Relay
from tests.sdk.test_key_file import UNKNOWN
from tests.support.name_server import NameServer
from tests.support.polling import until
from tests.support.ports import free_ports

faults = pytest.mark.parametrize("fault", [NameServer.fail, NameServer.hang])


@pytest.fixture
async def dns(monkeypatch):
    dns = NameServer(monkeypatch)
    yield dns
    dns.recover()


@pytest.fixture
def routers(service):
    (port,) = free_ports(1)
    with Relay(service, "127.0.0.2", port) as first, Relay(service, "127.0.0.3", port) as second:
        yield first, second


@asynccontextmanager
async def with_asyncio(url, **options):
    """Hold a lock, and yield a function that reads it from the service."""
    async with holdfast.connect(url, KEY, **options) as client, client.lock(url):
        yield lambda: client.get(url)


@asynccontextmanager
async def with_threads(url, **options):
    client = await asyncio.to_thread(holdfast.sync.connect, url, KEY, **options)
    try:
        lock = await asyncio.to_thread(client.lock(url).acquire)
        yield lambda: asyncio.to_thread(client.get, lock.name)
    finally:
        await asyncio.to_thread(client.close)


@asynccontextmanager
async def with_admin(url, **options):
    async with holdfast.admin.connect(url, KEY, **options):
        yield


holders = pytest.mark.parametrize("hold", [with_asyncio, with_threads])


@faults
@holders
@pytest.mark.parametrize("hosts", [[("127.0.0.2", "127.0.0.3")], [("127.0.0.2",), ("127.0.0.3",)]], ids=["one", "two"])
async def test_holder_reaches_another_router_without_a_name_server(dns, routers, hold, fault, hosts):
    names = [dns.add(*addresses) for addresses in hosts]
    async with hold("holdfast://" + ",".join(f"{name}:{routers[0].port}" for name in names)) as read:
        await until(lambda: set(dns.queries) == set(names))
        fault(dns)
        next(router for router in routers if router.connections).close()
        assert (await read()).holders


@holders
async def test_client_follows_a_name_that_a_slow_lookup_has_moved(dns, routers, hold):
    name = dns.add("127.0.0.2")
    async with hold(f"holdfast://{name}:{routers[0].port}") as read:
        dns.addresses[name] = ["127.0.0.3"]
        dns.hang()
        routers[0].close()
        asyncio.get_running_loop().call_later(0.4, dns.recover)
        assert (await read()).holders


@faults
async def test_tunnel_reaches_a_router_that_the_agent_has_never_used(dns, routers, fault, tmp_path):
    names = [dns.add("127.0.0.2"), dns.add("127.0.0.3")]
    hosts = ",".join(f"{name}:{routers[0].port}" for name in names)
    async with agent_for(f"holdfast://{hosts}", tmp_path / "a") as url:
        await until(lambda: set(dns.queries) == set(names))
        fault(dns)
        routers[0].close()
        async with holdfast.connect(url, KEY) as client:
            assert not (await client.get("a")).holders


@holders
async def test_connecting_to_an_address_needs_no_resolver(dns, routers, hold):
    """The resolvers of gevent and asyncio have few threads, which the program's own lookups can occupy."""
    dns.addresses["127.0.0.2"] = []
    dns.fail()
    async with hold(f"holdfast://127.0.0.2:{routers[0].port}"):
        assert not dns.queries


@pytest.mark.long
async def test_first_connections_wait_for_the_second_name_server_and_share_a_lookup(dns, routers):
    name = dns.add("127.0.0.2")

    async def use(connect):
        async with connect(f"holdfast://{name}:{routers[0].port}"):
            pass

    dns.hang()
    tasks = [asyncio.create_task(use(each)) for each in (with_asyncio, with_threads, with_admin)]
    done, _ = await asyncio.wait(tasks, timeout=5.5)
    assert not done
    assert dns.queries == [name]
    dns.recover()
    await asyncio.gather(*tasks)


@pytest.mark.parametrize("connect", [with_asyncio, with_threads, with_admin])
async def test_error_names_the_lookup_that_timed_out(dns, connect):
    name = dns.add("127.0.0.2")
    dns.hang()
    with pytest.raises(holdfast.Unavailable, match=f"DNS lookup of {name} timed out"):
        fetch_status(f"holdfast://{name}", KEY, timeout_s=0.05)
    with pytest.raises(holdfast.Unavailable, match=f"DNS lookup of {name} timed out") as raised:
        async with connect(f"holdfast://{name}", timeout=0.1):
            pass
    assert "Redis" not in str(raised.value)


@pytest.fixture
async def retired(dns, monkeypatch):
    """Return a function that resolves a name of 127.0.0.2, and then makes its lookups fail."""
    codes, look_up = {}, socket.getaddrinfo

    def resolve(host, *arguments, **options):
        if host in codes:
            raise socket.gaierror(codes[host], "Name or service not known")
        return look_up(host, *arguments, **options)

    async def retire(port, code=socket.EAI_NONAME):
        await resolver.resolve(name := dns.add("127.0.0.2"), port)
        codes[name] = code
        await resolver.resolve(name, port, patience_s=15)
        return f"{name}:{port}"

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return retire


@pytest.fixture
async def foreign():
    """Yield the port of another cluster's router, and the handshakes that it has refused."""
    hellos = []

    async def refuse(reader, writer):
        if hello := await reader.read(1 << 16):
            hellos.append(hello)
        writer.write(pack(Msg.REFUSED, 0, 0, encode(refusal_of(holdfast.Unauthenticated("invalid API key")))))
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.2", 0) as server:
        yield server.sockets[0].getsockname()[1], hellos


@pytest.fixture(params=["asyncio", "threads", "tunnel", "admin"])
def connect_once(request, tmp_path):
    async def connect(hosts):
        url = f"holdfast://{hosts}?order=fixed"
        async with AsyncExitStack() as stack:
            if request.param == "tunnel":
                url = await stack.enter_async_context(agent_for(url, tmp_path / "a"))
            hold = {"threads": with_threads, "admin": with_admin}.get(request.param, with_asyncio)
            await stack.enter_async_context(hold(url, timeout=30))

    return connect


async def test_missing_name_is_tried_last(retired, foreign, routers, connect_once, monkeypatch):
    monkeypatch.setattr("holdfast._transport.dialing.STAGGER_S", 30.0)
    monkeypatch.setattr("holdfast_common.protocol.racing.STAGGER_S", 30.0)
    port, hellos = foreign
    await connect_once(f"{await retired(port)},127.0.0.3:{routers[1].port}")
    assert not hellos


async def test_refusal_at_a_missing_name_does_not_keep_a_client_from_another(retired, foreign, routers, connect_once):
    port, hellos = foreign
    await connect_once(f"{await retired(port)},{await retired(routers[0].port)}")
    assert hellos


@holders
async def test_key_is_rejected_without_name_servers_only_if_all_addresses_refuse(retired, foreign, routers, hold):
    host = await retired(foreign[0], socket.EAI_AGAIN)
    async with hold(f"holdfast://{host},127.0.0.3:{routers[1].port}?order=fixed"):
        pass
    with pytest.raises(holdfast.Unauthenticated):
        async with hold(f"holdfast://{host}"):
            pass


async def test_status_request_continues_after_a_refusal_at_a_missing_name(retired, foreign):
    port, hellos = foreign
    with pytest.raises(holdfast.Unavailable, match="no longer exists"):
        await asyncio.to_thread(fetch_status, f"holdfast://{await retired(port)},{await retired(port)}", KEY)
    assert len(hellos) == 2


async def test_holder_uses_its_previous_key_if_a_remembered_address_refuses_the_new_one(
    retired, service, routers, tmp_path, monkeypatch
):
    (file := tmp_path / "key").write_text(KEY)
    monkeypatch.delenv("HOLDFAST_API_KEY", raising=False)
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    async with holdfast.connect(f"holdfast://{await retired(routers[0].port)}") as client, client.lock("a") as lock:
        file.write_text(UNKNOWN)
        service.cut()
        await lock.renew()
        assert lock.held
