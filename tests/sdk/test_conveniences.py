"""Lock methods that follow the conventions of other lock libraries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import holdfast
import holdfast.sync
from holdfast import InvalidArgument
from tests.sdk.service import KEY, Service


async def test_acquire_with_blocking_or_timeout_returns_bool(client: holdfast.Client, other: holdfast.Client) -> None:
    lock = client.lock("a")
    async with other.lock("a"):
        assert await lock.acquire(blocking=False) is False
        assert await lock.acquire(timeout=0.05) is False
        assert await lock.acquire(True, 0.05) is False
        assert await lock.acquire(0) is False  # type: ignore[call-overload]
    assert await lock.acquire(timeout=5) is True
    assert lock.held
    await lock.release()
    assert await lock.acquire() is lock, "the lock's own wait applies again"
    await lock.release()
    with pytest.raises(InvalidArgument, match="cannot specify a timeout"):
        await lock.acquire(blocking=False, timeout=1)


async def test_locked_and_owned_methods_report_the_state_in_the_service(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    lock = client.lock("a")
    assert not await lock.locked()
    async with other.lock("a"):
        assert await lock.locked()
        assert not await lock.owned()
    async with lock:
        assert await lock.owned()


async def test_extend_sets_new_lease_duration(client: holdfast.Client) -> None:
    async with client.lock("a", ttl=1, renew=False) as lock:
        await lock.extend(600)
        assert 500 < lock.remaining() <= 600
    async with client.lock("b", ttl=1, renew=False) as lock:
        renewal = asyncio.create_task(lock.renew())
        await asyncio.sleep(0)
        await lock.extend(600)  # while the renewal is in flight
        assert 500 < lock.remaining() <= 600
        await renewal
    async with client.session() as session, session.lock("a") as lock:
        with pytest.raises(InvalidArgument, match="session"):
            await lock.extend(600)


async def test_decorated_function_runs_under_lock(client: holdfast.Client) -> None:
    inside = most = 0

    @client.lock("a")
    async def work(number: int, *, more: int) -> int:
        nonlocal inside, most
        inside += 1
        most = max(most, inside)
        await asyncio.sleep(0.001)
        inside -= 1
        return number + more

    assert await asyncio.gather(*(work(number, more=1) for number in range(5))) == [1, 2, 3, 4, 5]
    assert most == 1
    with pytest.raises(InvalidArgument, match="sync"):
        client.lock("a")(lambda: None)  # type: ignore[arg-type, return-value]


async def test_sync_lock_refuses_to_decorate_generator_or_coroutine_function(service: Service) -> None:
    async def coroutine() -> None: ...

    async def asynchronous() -> AsyncIterator[int]:
        yield 1

    def generator() -> Iterator[int]:
        yield 1

    with holdfast.sync.connect(service.url, KEY, lazy=True) as client:
        for work in (coroutine, asynchronous, generator):
            with pytest.raises(InvalidArgument, match="without the lock"):
                client.lock("a")(work)


async def test_error_explains_the_fix_when_connect_is_not_awaited(service: Service) -> None:
    connecting: Any = holdfast.connect(service.url, KEY)
    with pytest.raises(AttributeError, match=r"await holdfast\.connect"):
        connecting.lock("a")
    with pytest.raises(TypeError, match=r"'async with'.*holdfast\.sync\.connect"), connecting:
        pass
