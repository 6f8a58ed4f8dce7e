"""A pickled client takes the sender's locks or none, with and without an agent."""

from __future__ import annotations

import asyncio
import inspect
import pickle
import socket
import ssl
from contextlib import suppress
from functools import partial

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast._client import pickling
from holdfast.cluster import LocalCluster, Shape
from holdfast.testing import SyncSimulation
from holdfast.testing.tenants import fresh_tenant
from tests.support.polling import until

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

CONNECTS = {"threads": holdfast.sync.connect, "asyncio": partial(holdfast.connect, held_by="agent")}


async def result_of(value):
    return await value if inspect.iscoroutine(value) else value


@pytest.fixture(autouse=True)
async def loaded_clients(monkeypatch):
    monkeypatch.setattr(pickling, "_clients", clients := {})
    yield clients
    for client in clients.values():
        await result_of(client.close())


@pytest.fixture(scope="module")
def keys(service):
    async def create():
        async with holdfast.admin.connect(service.url, service.operator_key) as admin:
            other = await admin.create_tenant("pickles", plan="unlimited")
        async with holdfast.admin.connect(service.url, service.api_key) as admin:
            return {"same": (await admin.create_key()).api_key, "other": other.api_key}

    return asyncio.run(create())


@pytest.fixture(scope="module")
def other_cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_agent(service, tmp_path_factory):
    with RunningAgent(service, tmp_path_factory.mktemp("pickles") / "agent.sock") as agent:
        yield agent


@pytest.fixture(params=["router", "agent"])
def url(request, service):
    return service.url if request.param == "router" else request.getfixturevalue("shared_agent").url


@pytest.fixture(params=CONNECTS)
async def sender(request, service, monkeypatch):
    monkeypatch.setenv("HOLDFAST_URL", service.url)
    client = CONNECTS[request.param](api_key=service.api_key, lazy=True)
    yield client
    await result_of(client.close())


def load(data, monkeypatch, url, key):
    monkeypatch.setenv("HOLDFAST_URL", url)
    monkeypatch.setenv("HOLDFAST_API_KEY", key)
    return pickle.loads(data)


async def test_worker_with_another_url_and_key_takes_the_same_lock(sender, url, keys, monkeypatch, request):
    name = request.node.name
    data = pickle.dumps(sender.lock(name, wait=0))
    lock = load(data, monkeypatch, url, keys["same"])
    await result_of(lock.acquire())
    assert lock.held_by == ("agent" if "unix" in url else "client")
    assert await result_of(sender.try_lock(name)) is None
    await result_of(lock.release())


async def test_worker_of_another_tenant_gets_an_error_and_no_lock(sender, service, url, keys, monkeypatch):
    data = pickle.dumps(sender)
    client = load(data, monkeypatch, url, keys["other"])
    for call in (client.try_lock, client.get, client.try_lock):
        with pytest.raises(holdfast.Forbidden, match="pickled for another cluster or tenant"):
            await result_of(call("a"))
    assert not (await result_of(load(data, monkeypatch, url, keys["same"]).get("a"))).held


async def test_worker_of_another_cluster_gets_an_error(sender, other_cluster, monkeypatch):
    client = load(pickle.dumps(sender), monkeypatch, other_cluster.url, other_cluster.api_key)
    with pytest.raises(holdfast.Forbidden, match="pickled for another cluster or tenant"):
        await result_of(client.try_lock("a"))


async def test_worker_recovers_when_its_key_file_gets_a_key_of_the_right_tenant(service, keys, tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_URL", service.url)
    with holdfast.sync.connect(api_key=service.api_key) as sender:
        data = pickle.dumps(sender)
    (file := tmp_path / "key").write_text(keys["other"])
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    client = load(data, monkeypatch, service.url, "")
    with pytest.raises(holdfast.Forbidden, match="pickled for another"):
        client.get("a")
    file.write_text(keys["same"])
    await until(lambda: is_accepted(client))


def is_accepted(client) -> bool:
    with suppress(holdfast.Forbidden):
        return not client.get("a").held
    return False


def test_later_login_at_another_cluster_is_rejected(service, other_cluster, tmp_path, monkeypatch):
    (file := tmp_path / "key").write_text(service.api_key)
    with RunningAgent(service, tmp_path / "agent.sock") as agent, holdfast.sync.connect(agent.url, agent.key) as sender:
        monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
        client = load(pickle.dumps(sender), monkeypatch, "", "")
        client.try_lock("a").release()
        monkeypatch.delenv("HOLDFAST_API_KEY_FILE")
    file.write_text(other_cluster.api_key)
    with RunningAgent(other_cluster, agent.path), pytest.raises(holdfast.Forbidden, match="pickled for another"):
        client.try_lock("a")


async def test_process_without_settings_passes_a_pickle_on_and_fails_only_its_calls(sender, monkeypatch):
    data = pickle.dumps(sender.lock("a"))
    lock = load(data, monkeypatch, "", "")
    assert pickle.dumps(lock) == data
    with pytest.raises(holdfast.Unauthenticated, match="environment of the worker: pass a url"):
        await result_of(lock.acquire())


async def test_pickling_connects_once_and_gives_the_same_bytes(sender, monkeypatch):
    data = pickle.dumps(sender)
    monkeypatch.setattr(pickling, "_shake_hands", None)
    await result_of(sender.get("a"))
    assert pickle.dumps(sender) == data


@pytest.mark.parametrize("source", ["argument", "HOLDFAST_API_KEY", "HOLDFAST_API_KEY_FILE"])
def test_pickle_has_no_secret(service, url, source, monkeypatch, tmp_path):
    (file := tmp_path / "key").write_text(key := service.api_key)
    if source != "argument":
        monkeypatch.setenv(source, str(file) if source.endswith("FILE") else key)
    with holdfast.sync.connect(url, key if source == "argument" else None) as client:
        monkeypatch.setattr(pickling, "_shake_hands", None)  # It has connected.
        data = pickle.dumps([client, client.lock("a"), client.lock(str)])
        assert b"hf_" not in data
        assert key[-20:].encode() not in data
        assert client._holder.transport.core.signing_key not in data


def test_asyncio_client_is_pickled_outside_a_loop_and_stays_unused(service, url):
    client = holdfast.connect(url, service.api_key, lazy=True)
    pickle.dumps(client)
    assert not client.connected
    asyncio.run(client.close())


def test_client_with_a_tls_context_refuses(service):
    url = service.url.replace("holdfast:", "holdfasts:")
    with (
        holdfast.sync.connect(url, service.api_key, tls=ssl.create_default_context(), lazy=True) as client,
        pytest.raises(TypeError, match=r"set HOLDFAST_CA.*holdfast\.sync\.connect\(tls=\.\.\.\)"),
    ):
        pickle.dumps(client)


def test_pickling_fails_in_time_if_no_router_responds(service):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"holdfast://127.0.0.1:{silent.getsockname()[1]}"
        with (
            holdfast.sync.connect(url, service.api_key, timeout=0.2, lazy=True) as client,
            pytest.raises(holdfast.Unavailable, match="before it is pickled"),
        ):
            pickle.dumps(client)


def test_kit_redirects_loaded_clients(service, monkeypatch):
    monkeypatch.setenv("HOLDFAST_API_KEY", service.api_key)
    with holdfast.sync.connect(service.url) as client:
        data = pickle.dumps(client)
        loaded = pickle.loads(data)
        with SyncSimulation(), pickle.loads(data).lock("confined"):
            assert client.get("confined").held
        with fresh_tenant(service):
            assert pickle.dumps(client) != data
            with pickle.loads(pickle.dumps(client.lock("confined"))):
                assert client.get("confined").held
                assert loaded.get("confined").held
        assert pickle.dumps(client) == data
