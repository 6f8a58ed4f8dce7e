"""The examples in docs/guide/redis.md run as written, and each library's locks exclude those of the SDK."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from subprocess import PIPE

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.system.integration.examples import ROOT, blocks, run
from tests.system.integration.redis_programs import NODE_MODULES, PROGRAMS, SYMFONY_PACKAGES, Program, symfony

PAGE = (ROOT / "docs" / "guide" / "redis.md").read_text()
INTERPRETERS = {"python": (sys.executable, "main.py"), "javascript": ("node", "main.mjs"), "php": ("php", "main.php")}


class StepFailed(Exception):
    """A program has thrown an exception, or has ended."""


def examples(section: str, language: str) -> list[str]:
    return blocks(PAGE.partition(f"\n## {section}\n")[2].partition("\n## ")[0], language)


@contextlib.asynccontextmanager
async def running(
    program: Program, folder: Path, environment: dict[str, str]
) -> AsyncIterator[Callable[[str], Awaitable[bool]]]:
    """Start a program, and yield a function that makes it perform a step and returns whether the step succeeded."""
    text = program.text
    for number, example in enumerate(examples(program.section, program.language), 1):
        text = text.replace(f"EXAMPLE_{number}", example)
    interpreter, file = INTERPRETERS[program.language]
    (folder / file).write_text(text)
    (folder / "node_modules").symlink_to(NODE_MODULES)
    process = await asyncio.create_subprocess_exec(interpreter, folder / file, env=environment, stdin=PIPE, stdout=PIPE)

    async def step(name: str) -> bool:
        process.stdin.write(f"{name}\n".encode())
        while (line := await process.stdout.readline()).startswith(b"working on order"):
            pass
        if line not in (b"yes\n", b"no\n"):
            raise StepFailed(line.decode())
        return line == b"yes\n"

    try:
        if text != program.text:
            assert await process.stdout.readline() == b"working on order 7\n"
        yield step
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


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


@needs(*SYMFONY_PACKAGES)
@pytest.mark.long
async def test_symfony_grants_no_held_lock_in_an_outage_unless_it_has_the_plain_url(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    plain_url = symfony(
        "$store = Symfony\\Component\\Lock\\Store\\StoreFactory::createStore(getenv('HOLDFAST_RESP_URL'));"
    )
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(shape=Shape(1, 1, 1)))
        settings = {**os.environ, **cluster.environment, "NAME": "report"}
        without_phpredis = {**settings, "PHP_INI_SCAN_DIR": ""}
        holder, phpredis, predis, misled = [
            await stack.enter_async_context(running(program, tmp_path_factory.mktemp("php"), environment))
            for program, environment in (
                (PROGRAMS["symfony"], settings), (PROGRAMS["symfony"], settings),
                (PROGRAMS["symfony-predis"], without_phpredis), (plain_url, without_phpredis),
            )
        ]  # fmt: skip
        assert [await step("acquire") for step in (holder, phpredis, predis, misled)] == [True, False, False, False]

        node = cluster.nodes[1].pid
        os.kill(node, signal.SIGSTOP)
        try:
            attempts = (step("acquire") for step in (phpredis, predis, misled))
            *safe, is_second_holder = await asyncio.gather(*attempts, return_exceptions=True)
        finally:
            os.kill(node, signal.SIGCONT)
        for outcome in safe:
            assert re.search("LockAcquiringException (UNKNOWN|TRYAGAIN)", str(outcome))
        assert is_second_holder is True, "Symfony has fixed its flaw: update the page's warning"


@needs(*SYMFONY_PACKAGES)
async def test_symfony_example_for_phpredis_does_not_fall_back_to_predis(
    settings: dict[str, str], tmp_path: Path
) -> None:
    program = PROGRAMS["symfony"].text.partition("EXAMPLE_1")[0] + "try {" + examples("Symfony", "php")[0]
    (tmp_path / "main.php").write_text(program + "} catch (Exception $error) { echo $error->getMessage(); }")
    without_phpredis = {**settings, "PHP_INI_SCAN_DIR": ""}
    assert 'Class "Redis" does not exist' in await asyncio.to_thread(
        run, ["php", tmp_path / "main.php"], without_phpredis
    )


@pytest.mark.parametrize(
    "library",
    [pytest.param(name, marks=needs(*PROGRAMS[name].needs)) for name in ("laravel", "symfony", "symfony-predis")],
)
async def test_php_library_throws_for_a_refusal(library: str, settings: dict[str, str], tmp_path: Path) -> None:
    async with running(PROGRAMS[library], tmp_path, {**settings, "NAME": "n" * 600}) as step:
        with pytest.raises(StepFailed, match="LIMIT"):
            await step("acquire")
