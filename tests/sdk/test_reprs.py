"""The ``repr`` of a public object names its class as programs import it, shows its state and hides secrets."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from tests.sdk.service import KEY


async def test_client_repr_shows_url_and_connection_state(service):
    connecting = holdfast.connect(service.url, KEY)
    assert repr(connecting) == f"<holdfast.Connecting for <holdfast.Client {service.url} disconnected>>"
    async with connecting as client:
        assert repr(client) == f"<holdfast.Client {service.url} connected>"
    assert repr(client) == f"<holdfast.Client {service.url} closed>"


async def test_admin_repr_shows_url_and_connection_state(service):
    connecting = holdfast.admin.connect(service.url, KEY)
    assert repr(connecting) == f"<holdfast.admin.Connecting for <holdfast.admin.Admin {service.url} disconnected>>"
    async with connecting as admin:
        assert repr(admin) == f"<holdfast.admin.Admin {service.url} connected>"


@pytest.mark.parametrize(
    "url", ["holdfasts://[::1]:1,localhost:2", "holdfast+unix:///missing/agent.sock,holdfast://127.0.0.1:1"]
)
def test_repr_reproduces_urls_with_tls_ipv6_and_agent(url):
    assert f" {url} " in repr(holdfast.admin.connect(url, KEY))


async def test_lock_repr_follows_its_state(client):
    lock = client.lock("a")
    assert (repr(lock), repr(lock.lost)) == ("<holdfast.Lock 'a' idle>", "<holdfast.Signal unset>")
    async with lock:
        assert repr(lock) == "<holdfast.Lock 'a' held>"
    assert repr(lock.lost) == "<holdfast.Signal set to <Reason.RELEASED: 1>>"


async def test_session_repr_shows_state_and_only_part_of_id(client):
    async with client.session(ttl=20) as session:
        assert repr(session) == f"<holdfast.Session {session.id[:8]}... ttl=20 open>"
    assert repr(session).endswith(" ended>")


async def test_iterator_repr_shows_what_it_watches(client):
    watch = client.watch(prefix="jobs/")
    assert repr(watch) == "<holdfast.Watching prefix='jobs/' open>"
    await watch.aclose()
    assert repr(watch) == "<holdfast.Watching prefix='jobs/' closed>"
    assert repr(client.election("e").observe()) == "<holdfast.Observing via <holdfast.Watching 'e' open>>"


def check_recipe_reprs(client, module, semaphore_class):
    election = client.election("e")
    assert repr(election) == f"<{module}.Election 'e'>"
    assert repr(election.campaign(handle_sigterm=False)) == f"<{module}.Leadership 'e' idle>"
    assert repr(client.semaphore("s", 5, 2)) == f"<{module}.{semaphore_class} 's' permits=2/5 idle>"
    assert repr(client.once("job", every=60)) == f"<{module}.Once 'job' idle>"
    assert repr(client.claim_any(prefix="jobs/")) == f"<{module}.Claim 'jobs/*' idle>"
    assert repr(client.lock_all(["b", "a"])) == f"<{module}.LockSet ['a', 'b'] idle>"
    assert len(repr(client.lock_all(map(str, range(1000))))) < 100


async def test_asyncio_recipe_reprs_send_no_request(service, client):
    check_recipe_reprs(client, "holdfast", "Semaphore")
    await client.status()
    assert not service.operations


async def test_sync_reprs_name_the_sync_module_and_send_no_request(service):
    def check():
        with holdfast.sync.connect(service.url, KEY) as client:
            assert repr(client) == f"<holdfast.sync.Client {service.url} open>"
            assert repr(client.lock("a")) == "<holdfast.sync.Lock 'a' idle>"
            session = client.session()
            assert repr(session) == f"<holdfast.sync.Session {session.id[:8]}... ttl=30 open>"
            check_recipe_reprs(client, "holdfast.sync", "Lock")
        assert repr(client) == f"<holdfast.sync.Client {service.url} closed>"

    await asyncio.to_thread(check)
    assert not service.operations


def test_repr_of_created_key_and_tenant_hides_api_key():
    key = holdfast.admin.KeyInfo("id", "name", "admin", "", 0)
    tenant = holdfast.admin.TenantInfo("shop", 1, "", "active", "free", 1, {}, [key], 0, 0, 1)
    for created in (holdfast.admin.KeyMade(key, "hf_id_secret"), holdfast.admin.TenantMade(tenant, "hf_id_secret")):
        assert "hf_id_secret" not in repr(created)
