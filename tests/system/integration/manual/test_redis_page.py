"""The examples in docs/guide/redis.md run as written, and each library's locks exclude those of the SDK."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

import holdfast
from tests.support.optional import needs
from tests.system.integration.examples import run
from tests.system.integration.redis_programs import PROGRAMS, StepFailed, examples, running


def marks_of(library: str) -> list[pytest.MarkDecorator]:
    if library == "redis-py":  # It is a dependency of Holdfast, so it is always installed.
        return [pytest.mark.suite("test")]
    return [needs(*PROGRAMS[library].needs)] if PROGRAMS[library].needs else []


@pytest.mark.parametrize("library", [pytest.param(name, marks=marks_of(name)) for name in PROGRAMS])
async def test_library_and_sdk_exclude_each_other(
    library: str, client: holdfast.Client, settings: dict[str, str], tmp_path: Path
) -> None:
    program = PROGRAMS[library]
    name = program.name.format(library)
    async with running(program, tmp_path, {**settings, "NAME": library, "PYTHONUNBUFFERED": "1"}) as step:
        async with client.lock(name, ttl=300) as lock:
            before = lock.token
            assert not await step("acquire")
        assert await step("acquire")
        assert await client.try_lock(name) is None
        (holder,) = (await client.get(name)).holders
        assert holder.token > before
        assert holder.remaining <= 300

        if program.extends:
            assert await step("extend")
            (extended,) = (await client.get(name)).holders
            assert extended.token == holder.token
            assert extended.remaining > 600

        assert await step("release")
        async with client.lock(name, wait=0) as after:
            assert after.token > holder.token

        assert await step("acquire")
        await client.force_release(name)
        assert await step("release")
        assert not (await client.get(name)).held


async def test_token_example_prints_the_token_of_its_grant(client: holdfast.Client, settings: dict[str, str]) -> None:
    (example,) = examples("Fencing tokens", "python")
    async with client.lock("orders/7") as lock:
        before = lock.token
    token = int((await asyncio.to_thread(run, [sys.executable, "-c", example], settings)).removeprefix("token "))
    async with client.lock("orders/7") as after:
        assert before < token < after.token


@pytest.mark.parametrize(
    "library",
    [pytest.param(name, marks=needs(*PROGRAMS[name].needs)) for name in ("laravel", "symfony")],
)
async def test_php_library_throws_for_a_refusal(library: str, settings: dict[str, str], tmp_path: Path) -> None:
    async with running(PROGRAMS[library], tmp_path, {**settings, "NAME": "n" * 600}) as step:
        with pytest.raises(StepFailed, match="LIMIT"):
            await step("acquire")
