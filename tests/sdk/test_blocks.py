"""Entering and leaving ``async with`` blocks with cancellations, errors and lost locks."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import AsyncIterator

import pytest

import holdfast
from holdfast import AlreadyHeld, HoldfastError, InvalidArgument, LockLost, Reason
from tests.sdk.service import KEY, Service, name_in


def stand_still(seconds: float) -> None:
    """Block the event loop, so that no task or timer runs, as if the process had received SIGSTOP."""
    time.sleep(seconds)


async def test_nested_block_on_same_lock_object_raises_already_held(client: holdfast.Client) -> None:
    lock = client.lock("a")
    async with lock:
        with pytest.raises(AlreadyHeld, match="already in a block"):
            async with lock:
                pass
        assert lock.held


@pytest.mark.parametrize("call", ["renew", "release"])
async def test_loss_detected_inside_block_does_not_cancel_task_after_block(client: holdfast.Client, call: str) -> None:
    with pytest.raises(LockLost):
        async with client.lock("a", ttl=0.2) as lock:
            stand_still(0.25)
            await getattr(lock, call)()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    await asyncio.sleep(0)


async def test_ending_session_from_another_task_raises_lock_lost_in_block(client: holdfast.Client) -> None:
    session = client.session()
    entered = asyncio.Event()

    async def body() -> None:
        async with session.lock("a"):
            entered.set()
            await asyncio.sleep(60)

    task = asyncio.create_task(body())
    await entered.wait()
    await session.end()
    with pytest.raises(LockLost) as raised:
        await task
    assert raised.value.reason == Reason.SESSION_ENDED


async def test_lost_signal_works_when_awaited_before_acquire_or_after_release(
    client: holdfast.Client, other: holdfast.Client
) -> None:
    lock = client.lock("a")
    early = asyncio.create_task(lock.lost.wait())
    await asyncio.sleep(0)
    await lock.acquire()
    thief = asyncio.create_task(other.steal("a"))
    assert await early == Reason.STOLEN
    lock._grant.release_if_lost()
    await (await thief).release()
    async with client.lock("b") as released:
        pass
    assert await released.lost == Reason.RELEASED


async def test_lock_that_expired_unnoticed_can_be_acquired_again(client: holdfast.Client) -> None:
    lock = await client.lock("a", ttl=0.2, renew=False).acquire()
    stand_still(0.25)
    assert await lock.acquire() is lock
    await lock.release()


async def test_session_block_that_times_out_on_exit_still_raises_the_error_of_its_body(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, timeout=0.3) as client:
        with pytest.raises(ZeroDivisionError):
            async with client.session() as session:
                await session.lock(name_in(1)).acquire()
                service.hold()
                raise ZeroDivisionError
        with pytest.raises(HoldfastError):
            async with client.session() as session:
                await session.lock(name_in(2), wait=1).acquire()
        service.deliver()


async def test_second_attempt_to_end_a_session_also_times_out(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, timeout=0.3) as client:
        session = client.session()
        await session.lock("a").acquire()
        service.hold()
        for _ in range(2):
            with pytest.raises(HoldfastError):
                await session.end()
        service.deliver()


async def test_cancelled_close_still_closes_client(service: Service) -> None:
    client = await holdfast.connect(service.url, KEY)
    await client.lock("a").acquire()
    service.hold()
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0.02)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    assert client.closed
    service.deliver()


async def test_close_while_session_is_opening_leaves_nothing_held(service: Service) -> None:
    client = await holdfast.connect(service.url, KEY)
    async with client.lock(name_in(1)):
        pass
    service.hold()
    asked = asyncio.create_task(client.session().lock(name_in(1)).acquire())
    await asyncio.sleep(0.02)
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0.02)
    service.deliver()
    await closing
    with pytest.raises(HoldfastError):
        await asked
    assert service.counts()["held"] == 0


@pytest.mark.parametrize(
    "arguments",
    [
        {"ttl": float("nan")},
        {"ttl": float("inf")},
        {"lock_delay": float("nan")},
        {"metadata": "\ud800"},
        {"metadata": 5},
        {"wait": float("nan")},
    ],
)
async def test_non_finite_duration_or_invalid_metadata_is_rejected(
    client: holdfast.Client, arguments: dict[str, object]
) -> None:
    with pytest.raises(InvalidArgument):
        client.lock("a", **arguments)  # type: ignore[arg-type]


async def test_unencodable_or_too_long_prefix_is_rejected(client: holdfast.Client) -> None:
    for prefix in ("\ud800", "x" * 600):
        with pytest.raises(InvalidArgument):
            async for _ in client.list(prefix):
                pass


@pytest.mark.usefixtures("steady_clock")
async def test_error_for_an_invalid_host_name_states_the_cause() -> None:
    with pytest.raises(HoldfastError, match="is not host:port"):
        await holdfast.connect("holdfast://" + "a" * 70 + ":8420", KEY, timeout=0.3)


def test_tls_context_with_plaintext_url_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="holdfasts://"):
        holdfast.connect("holdfast://127.0.0.1:1", KEY, tls=ssl.create_default_context())


async def test_generator_abandoned_inside_block_does_not_cancel_task_that_closes_client(
    service: Service,
) -> None:
    async def under_the_lock(client: holdfast.Client) -> AsyncIterator[int]:
        async with client.lock("a"):
            yield 1

    async with holdfast.connect(service.url, KEY) as client:
        async for _ in under_the_lock(client):
            break
    async with holdfast.connect(service.url, KEY) as client:
        with pytest.raises(holdfast.LockLost):
            async with client.lock("a"):
                await client.close()
                await asyncio.sleep(0)
