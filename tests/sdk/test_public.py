"""The public names and types of ``holdfast`` and ``holdfast.sync``. mypy checks this file too."""

from __future__ import annotations

import inspect
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import assert_type

import pytest

import holdfast
import holdfast.sync
from holdfast._client.signals import Signal

ERRORS = {
    "AlreadyHeld", "BadMessage", "CapacityMismatch", "ClientClosed", "Conflict", "Forbidden", "HoldfastError",
    "InvalidArgument", "InvalidLockID", "InvalidName", "LockLost", "LockTimeout", "NotFound", "NotHeld",
    "OutcomeUnknown", "Overloaded", "QuotaExceeded", "Rejected", "SessionLost", "Throttled", "TooLarge",
    "Unauthenticated", "Unavailable", "VersionMismatch", "NotDue", "Deadlock",
}  # fmt: skip
REST = {
    "Client", "HolderInfo", "Lock", "LockInfo", "Reason", "Semaphore", "Session", "SessionInfo", "SessionLoss",
    "CheckpointInfo",
    "Signal", "__version__", "connect", "Leader", "MarkInfo", "Connecting", "Watching", "Observing",
    "ProcessInfo",
}  # fmt: skip
RECIPES = {"Claim", "Election", "Leadership", "LockSet", "Once"}


def test_packages_export_exactly_the_expected_names() -> None:
    assert set(holdfast.__all__) == ERRORS | REST | RECIPES
    assert set(holdfast.sync.__all__) == {"Client", "Lock", "Session", "Watching", "connect"} | RECIPES
    for name in ERRORS:
        assert issubclass(getattr(holdfast, name), holdfast.HoldfastError)


def test_version_matches_installed_package() -> None:
    assert holdfast.__version__ == version("holdfast-locks")
    with pytest.raises(AttributeError, match="no attribute 'lokc'"):
        holdfast.lokc  # type: ignore[attr-defined]  # noqa: B018 - the lookup itself is under test


@pytest.mark.parametrize("module", ["importlib.metadata", "cronsim", "zoneinfo"])
def test_import_does_not_load_what_few_programs_need(module: str) -> None:
    look = f"import sys, holdfast; sys.exit({module!r} in sys.modules)"
    # Run without the site hooks of installed packages, which may import importlib.metadata themselves.
    places = [str(Path(holdfast.__file__).parents[1]), *filter(None, sys.path)]
    paths = {"PYTHONPATH": os.pathsep.join(places)}
    subprocess.run([sys.executable, "-S", "-c", look], check=True, env=paths, timeout=60)


def public(kind: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(kind) if not name.startswith("_")}


@pytest.mark.parametrize(
    ("kind", "threads", "missing"),
    [
        (holdfast.Client, holdfast.sync.Client, {"closed", "farewell"}),
        (holdfast.Session, holdfast.sync.Session, {"core", "session_lost", "lost"}),
        (holdfast.Lock, holdfast.sync.Lock, set()),
        (holdfast.Once, holdfast.sync.Once, {"record_success"}),
        (holdfast.Claim, holdfast.sync.Claim, set()),
        (holdfast.LockSet, holdfast.sync.LockSet, set()),
        (holdfast.Leadership, holdfast.sync.Leadership, set()),
        (holdfast.Election, holdfast.sync.Election, set()),
        (holdfast.Watching, holdfast.sync.Watching, {"aclose"}),
    ],
)
def test_sync_classes_have_the_members_of_asyncio_classes(kind: type, threads: type, missing: set[str]) -> None:
    """Attributes that are only set on instances are not visible here, because the test inspects classes."""
    assert public(kind) - public(threads) <= missing


async def types(client: holdfast.Client) -> None:
    """State the types of the asyncio API for mypy. This function is never called."""
    lock = client.lock("a", ttl=1.5, wait=0, shared=True, metadata="x")
    assert_type(lock, holdfast.Lock)
    async with lock as entered:
        assert_type(entered, holdfast.Lock)
        assert_type(entered.token, int)
        assert_type(entered.remaining(), float)
        assert_type(entered.lost, Signal[holdfast.Reason])
    assert_type(await client.try_lock("a"), holdfast.Lock | None)
    assert_type(await client.semaphore("a", 3).acquire(), holdfast.Semaphore)
    assert_type(await client.get("a"), holdfast.LockInfo)
    assert_type(await client.check("a", 1), bool)
    assert_type(client.list("a"), AsyncIterator[holdfast.LockInfo])
    async for info in client.watch("a"):
        assert_type(info, holdfast.LockInfo)
    client.lock("a", tll=3)  # type: ignore[call-overload]


async def types_of_decorators(client: holdfast.Client, threads: holdfast.sync.Client) -> None:
    """State the types of decorated functions for mypy. This function is never called."""

    async def in_task(order: int) -> str:
        return str(order)

    def in_thread(order: int) -> str:
        return str(order)

    lock = client.lock(lambda order: f"orders/{order}")
    assert_type(lock, holdfast.LockDecorator[holdfast.Lock])
    assert_type(await lock(in_task)(order=1), str)
    assert_type(await client.once(in_thread, every=1)(in_task)(1), str | None)
    assert_type(threads.lock(in_thread)(in_thread)(1), str)
    assert_type(threads.once(in_thread, every=1)(in_thread)(1), str | None)
    await lock(in_task)("1")  # type: ignore[arg-type]


async def types_of_lazy_client(is_lazy: bool) -> None:
    """State the types of a client that is created at import for mypy. This function is never called."""
    client = holdfast.connect(lazy=True)
    assert_type(client.lock("a"), holdfast.Lock)
    assert_type(await client, holdfast.Client)
    assert_type(holdfast.connect(lazy=is_lazy), holdfast.Connecting)
    client.lock("a", tll=3)  # type: ignore[call-overload]
    holdfast.connect().lock("a")  # type: ignore[attr-defined]


def types_of_threads(client: holdfast.sync.Client) -> None:
    """State the types of the API for threads for mypy. This function is never called."""
    with client.lock("a", ttl=1.5, wait=0, shared=True, session=client.session(ttl=5)) as lock:
        assert_type(lock, holdfast.sync.Lock)
        assert_type(lock.token, int)
    assert_type(client.try_lock("a"), holdfast.sync.Lock | None)
    assert_type(client.list("a"), Iterator[holdfast.LockInfo])
    assert_type(client.watch("a"), holdfast.sync.Watching)
    client.lock("a", tll=3)  # type: ignore[call-overload]
    client.lock("a", ttl="3")  # type: ignore[call-overload]


@pytest.mark.parametrize("name", ["Client", "Session", "Election", "Lock", "Claim"])
def test_sync_methods_have_same_parameters_and_defaults_as_asyncio_methods(name: str) -> None:
    def parameters(method: object) -> list[tuple[object, ...]]:
        found = inspect.signature(method).parameters.values()  # type: ignore[arg-type]
        return [(each.name, each.kind, each.default) for each in found if each.name != "max_hold"]

    tasks, threads = getattr(holdfast, name), getattr(holdfast.sync, name)
    for method in public(tasks) & public(threads):
        if callable(getattr(tasks, method)):
            assert parameters(getattr(threads, method)) == parameters(getattr(tasks, method)), method


def wrong_options(client: holdfast.Client, threads: holdfast.sync.Client) -> None:
    """State the calls that mypy must reject. This function is never called."""
    client.lock("a", ttl="3")  # type: ignore[call-overload]
    client.lock("a", release="soon")  # type: ignore[call-overload]
    client.lock("a", max_hold=3)  # type: ignore[call-overload]
    client.lock("a", session=threads.session())  # type: ignore[call-overload]
    threads.semaphore("a", 2, session=client.session())  # type: ignore[call-overload]
    threads.session().lock("a", ttl=3)  # type: ignore[call-overload]
    threads.once("a", retry=True)  # type: ignore[call-overload]
