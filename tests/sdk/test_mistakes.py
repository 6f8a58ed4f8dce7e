"""The wrong kind of block and the keywords of other libraries give a ``TypeError`` that names the fix."""

from __future__ import annotations

import contextlib
import inspect
from unittest import mock

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.testing.fixtures import holdfast_sim, holdfast_sync_sim

__all__ = ["holdfast_sim", "holdfast_sync_sim"]

MANAGERS = [
    lambda client: client,
    lambda client: client.session(),
    lambda client: client.lock("a"),
    lambda client: client.lock("a", reentrant=True),
    lambda client: client.semaphore("a", 2),
    lambda client: client.once("a", every=60),
    lambda client: client.claim_any(["a"]),
    lambda client: client.lock_all(["a", "b"]),
    lambda client: client.election("a").campaign(handle_sigterm=False),
]
WRONG_CALLS = [
    (lambda client: client.lock("a", timeout=5), r"Client\.lock\(\) got an unexpected .* 'timeout': use wait=.*ttl="),
    (lambda client: client.lock("a", blocking_timeout=5), "use wait="),
    (lambda client: client.lock("a", expire=5), "use ttl="),
    (lambda client: client.lock("a", auto_renewal=True), "use renew="),
    (lambda client: client.lock("a", tll=5), "'tll': its parameters are name, ttl, wait"),
    (lambda client: client.lock("a").acquire(wait=5), "use timeout="),
    (lambda client: client.try_lock("a", timeout=5), "use ttl="),
    (lambda client: client.semaphore("a", 2, blocking=False), "use wait="),
    (lambda client: client.steal("a", timeout=5), "use wait="),
    (lambda client: client.once("a", every=60, timeout=5), "use wait="),
    (lambda client: client.claim_any(["a"], timeout=5), "use wait="),
    (lambda client: client.try_any(["a"], timeout=5), "use ttl="),
    (lambda client: client.lock_all(["a"], timeout=5), "use wait="),
    (lambda client: client.election("a", timeout=5), "use ttl="),
    (lambda client: client.election("a").campaign(timeout=5), "use wait="),
    (lambda client: client.session(timeout=5), "use ttl="),
    (lambda client: client.session().lock("a", timeout=5), "use wait="),
    (lambda client: client.session().semaphore("a", 2, timeout=5), "use wait="),
]


async def enter(manager):
    async with manager:
        pass


async def test_plain_with_on_asyncio_object_recommends_async_with(holdfast_sim):
    client = await holdfast.connect()
    for manager in [
        *(create(client) for create in MANAGERS),
        holdfast.admin.connect("holdfast://127.0.0.1:1", "hf_any"),
    ]:
        with pytest.raises(TypeError, match="'async with"), manager:
            pass
        assert not hasattr(manager, "__enter__")
        assert not isinstance(manager, contextlib.AbstractContextManager)


def test_async_with_on_blocking_object_recommends_plain_with(holdfast_sync_sim):
    client = holdfast.sync.connect()
    for manager in [create(client) for create in MANAGERS]:
        with pytest.raises(TypeError, match="'with'"):
            enter(manager).send(None)
        assert not hasattr(manager, "__aenter__")
        assert not isinstance(manager, contextlib.AbstractAsyncContextManager)


async def test_unknown_keyword_of_asyncio_client_names_the_parameter(holdfast_sim):
    client = await holdfast.connect()
    for call, advice in WRONG_CALLS:
        with pytest.raises(TypeError, match=advice):
            await call(client)


def test_unknown_keyword_of_blocking_client_names_the_parameter(holdfast_sync_sim):
    client = holdfast.sync.connect()
    for call, advice in WRONG_CALLS:
        with pytest.raises(TypeError, match=advice):
            call(client)


def test_signatures_and_mocks_accept_no_unknown_keyword():
    assert "unknown" not in inspect.signature(holdfast.Client.lock).parameters
    with pytest.raises(TypeError):
        mock.create_autospec(holdfast.sync.Client, instance=True).lock("a", timeout=5)
