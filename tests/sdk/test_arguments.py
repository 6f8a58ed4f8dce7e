"""Validation of durations, names and integers that callers pass."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

import holdfast
from holdfast.errors import InvalidArgument, InvalidName
from tests.sdk.service import KEY, Service


class Two:
    """An object that converts to an integer, like numpy's integer types."""

    def __index__(self) -> int:
        return 2


async def test_durations_accept_timedelta(client: holdfast.Client, other: holdfast.Client) -> None:
    second: Any = timedelta(seconds=1)
    async with client.lock("a", ttl=60 * second, lock_delay=second / 10) as lock:
        assert 50 < lock.remaining() <= 60
        with pytest.raises(holdfast.LockTimeout, match=r"0\.05 s"):
            await other.lock("a", wait=second / 20).acquire()
    async with (
        client.session(ttl=20 * second) as session,
        session.lock("a", wait=second, lock_delay=0 * second) as lock,
    ):
        assert lock.remaining() <= 20
    tried = await other.try_lock("a", ttl=second)
    assert tried is not None
    stolen = await client.steal("a", ttl=second, wait=10 * second)
    assert (tried.held, stolen.remaining() <= 1) == (False, True)


@pytest.mark.parametrize("argument", ["ttl", "wait", "lock_delay"])
@pytest.mark.parametrize("value", ["30s", "30", b"30", None, [30], Decimal("nan"), 10**400, timedelta(days=2), -1])
async def test_error_for_an_invalid_duration_names_the_argument_and_its_unit(
    client: holdfast.Client, argument: str, value: Any
) -> None:
    if argument == "wait" and value is None:
        return
    with pytest.raises(InvalidArgument, match=rf"^{argument} must be .*seconds") as caught:
        client.lock("a", **{argument: value})
    assert len(str(caught.value)) < 600


@pytest.mark.parametrize("ttl", [30_000, 5000.0, 60_000, Decimal(10_000)])
async def test_ttl_that_looks_like_milliseconds_warns_once_per_call_site(client: holdfast.Client, ttl: Any) -> None:
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("default")
        for _ in range(3):
            client.lock("a", ttl=ttl)
            client.session(ttl=ttl)
            await client.try_lock("a", ttl=ttl)
    assert [warning.filename for warning in told] == [__file__] * 3
    assert f"pass {float(ttl) / 1000:g}" in str(told[0].message)


@pytest.mark.parametrize("ttl", [600, 1800, 2500, 3600, 36_000, 86_400, timedelta(seconds=30_000)])
async def test_long_ttl_in_seconds_does_not_warn(client: holdfast.Client, ttl: Any) -> None:
    """The test configuration turns any warning into an error."""
    client.lock("a", ttl=ttl)


async def test_name_or_token_of_wrong_type_is_rejected(client: holdfast.Client) -> None:
    name: Any = b"orders/7"
    asked: tuple[Callable[[], Any], ...] = (
        lambda: client.lock(name),
        lambda: client.watch(name),
        lambda: client.get(name),
        lambda: client.check(name, 1),
    )
    for ask in asked:
        with pytest.raises(InvalidName, match="a str, got bytes: decode it first"):
            await ask()
    with pytest.raises(InvalidArgument, match="prefix must be a string, got bytes"):
        client.watch(prefix=name)
    token: Any = "5"
    with pytest.raises(InvalidArgument, match="must be an integer"):
        await client.check("a", token)


async def test_integer_like_and_truthy_arguments_are_accepted(client: holdfast.Client) -> None:
    yes: Any = 1
    two: Any = Two()
    async with client.semaphore("s", two, two), client.lock("a", shared=yes, renew=yes):
        assert (await client.get("s")).capacity == 2
    async with client.session() as session:
        await session.lock("r", reentrant=yes).acquire()
        await client.force_release("r", now=yes)
        assert (await client.steal("r", now=yes)).held
        assert [info.name async for info in client.list("r", page=two)] == ["r"]


async def test_capacity_permits_and_page_size_must_be_integers(client: holdfast.Client) -> None:
    wrong: Any
    for wrong in ("3", 2.0, None):
        with pytest.raises(InvalidArgument, match="capacity must be an integer"):
            client.semaphore("s", wrong)
        with pytest.raises(InvalidArgument, match="permits must be an integer"):
            client.semaphore("s", 3, wrong)
        with pytest.raises(InvalidArgument, match="page must be an integer"):
            await anext(client.list(page=wrong))


async def test_lock_object_passed_instead_of_lock_id_is_rejected(client: holdfast.Client) -> None:
    lock: Any = client.lock("a")
    for ask in (client.release, client.check):
        with pytest.raises(holdfast.InvalidLockID, match=r"lock\.id, got Lock"):
            await ask(lock)


@pytest.mark.parametrize("timeout", [None, "5", 0, 0.0001, 10**6, float("nan")])
def test_error_for_an_invalid_timeout_names_the_argument_and_its_unit(timeout: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"^timeout must be .*seconds"):
        holdfast.connect("holdfast://127.0.0.1:1", KEY, timeout=timeout)


async def test_timeout_accepts_timedelta(service: Service) -> None:
    async with holdfast.connect(service.url, KEY, timeout=timedelta(seconds=2)) as client:
        assert not (await client.get("a")).held
