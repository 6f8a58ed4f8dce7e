"""By default, a file guard times out only behind an older token."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import pytest

from holdfast.fencing import files


def enter(guard):
    with guard:
        pass


async def enter_in_task(guard):
    async with guard:
        pass


@pytest.fixture(params=["write", "remove", "guard", "async guard", "request", "async request"])
def callers(request, tmp_path, monkeypatch):
    """A guard with token 7, and a function that uses the same resource with a given token."""
    monkeypatch.setattr(files, "time", SimpleNamespace(monotonic=lambda: time.monotonic() * 3000))
    path, kind = tmp_path / "export", request.param

    def guard(token, **options):
        if "request" in kind:
            return files.guards_in(tmp_path, **options)("export", token)
        return files.guard(path, token, **options)

    def use(token, **options):
        if kind == "write":
            files.write(path, "summary", token, **options)
        elif kind == "remove":
            files.remove(path, token, **options)
        elif "async" in kind:
            asyncio.run(enter_in_task(guard(token, **options)))
        else:
            enter(guard(token, **options))

    return guard(7), use


def test_same_token_outwaits_the_default_but_a_newer_token_and_an_explicit_wait_time_out(callers):
    first, use = callers
    with ThreadPoolExecutor() as pool:
        with first:
            second = pool.submit(use, 7)
            assert isinstance(pool.submit(use, 8).exception(60), files.GuardTimeout)
            assert isinstance(pool.submit(use, 7, wait=0.01).exception(60), files.GuardTimeout)
            assert not wait([second], 0.05).done
        second.result(60)


def test_newer_token_times_out_behind_an_older_sharer_although_it_is_already_recorded(callers):
    first, use = callers
    with ThreadPoolExecutor() as pool, first:
        first.share()
        for waiter in [pool.submit(use, 8) for _ in range(3)]:
            assert isinstance(waiter.exception(60), files.GuardTimeout)
