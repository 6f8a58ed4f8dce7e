"""No Redis lock library reports success for a command that has failed in an outage or has been refused."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys

import pytest
import redis

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import module, needs
from tests.support.polling import until
from tests.system.integration.examples import run
from tests.system.integration.redis_programs import (
    PHP_LOOP,
    PROGRAMS,
    SYMFONY_PACKAGES,
    SYMFONY_URLS,
    Program,
    StepFailed,
    php_packages,
    running,
    symfony,
    symfony_factory,
)

pytestmark = pytest.mark.guarantee

SEMAPHORE = """<?php
require 'Symfony/Component/Semaphore/autoload.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Predis/autoload.php';
FACTORY
$semaphore = $factory->createSemaphore(getenv('NAME'), 2);
$steps = [
    'acquire' => fn () => $semaphore->acquire(),
    'extend' => fn () => $semaphore->refresh() ?? true,
    'check' => fn () => $semaphore->isAcquired(),
];
"""

DJANGO_INCR = """
import os

import redis
from django.conf import settings
from django_redis.cache import RedisCache

settings.configure()
cache = RedisCache(os.environ["HOLDFAST_RESP_URL"], {})
cache.set("visits", 1)
with cache.lock("visitor", timeout=60) as lock:
    try:
        cache.incr("visits")
    except redis.ConnectionError as error:
        print(error)
    print(cache.get("visits"), lock.owned())
"""


@pytest.fixture
async def admin(service):
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        yield admin


def environment(cluster, api_key, name):
    url = f"redis://:{api_key}@{cluster.resp_address}/0"
    return {**os.environ, "HOLDFAST_RESP_URL": url, "NAME": name, "PYTHONUNBUFFERED": "1"}


async def succeeds(step, name):
    try:
        return await step(name)
    except StepFailed as error:
        if not str(error).startswith("threw"):  # The program has ended.
            raise
        return False


def refuses_long_ttl(keys, name):
    try:
        keys.expire(name, 300)
    except redis.ResponseError as error:
        return str(error).startswith("LIMIT")
    return False


@pytest.mark.parametrize("library", [pytest.param(name, marks=needs(*each.needs)) for name, each in PROGRAMS.items()])
async def test_library_reports_no_success_for_a_refusal(library, service, admin, tmp_path):
    program, tenant = PROGRAMS[library], f"refused-{library}"
    api_key = (await admin.create_tenant(tenant)).api_key
    settings = environment(service, api_key, "report")
    async with running(program, tmp_path, settings) as step:
        assert await step("acquire")
        await admin.set_tenant(tenant, ttl_ms=60_000)
        with redis.Redis.from_url(settings["HOLDFAST_RESP_URL"]) as keys:
            # The quota reaches the key's group a moment later.
            await until(lambda: refuses_long_ttl(keys, program.name.format("report")), 30)
            if program.extends:
                assert not await succeeds(step, "extend")
            await succeeds(step, "release")  # node-redlock 4 has already released after the failed extension.
            assert not keys.exists(program.name.format("report"))
        assert not await succeeds(step, "acquire")


@pytest.mark.long
@needs(*{need for program in PROGRAMS.values() for need in program.needs})
async def test_no_library_reports_success_in_an_outage(tmp_path_factory):
    async with contextlib.AsyncExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(shape=Shape(1, 1, 1)))
        holders, waiters = {}, {}
        for library, program in PROGRAMS.items():
            for steps in (holders, waiters):
                settings = environment(cluster, cluster.api_key, library)
                steps[library] = await stack.enter_async_context(
                    running(program, tmp_path_factory.mktemp("library"), settings)
                )
            assert await holders[library]("acquire")

        async def successes(name, steps):
            outcomes = await asyncio.gather(*(succeeds(step, name) for step in steps.values()))
            return [library for library, succeeded in zip(steps, outcomes, strict=True) if succeeded]

        extenders = {library: step for library, step in holders.items() if PROGRAMS[library].extends}
        os.kill(cluster.nodes[1].pid, signal.SIGSTOP)
        try:
            assert await asyncio.gather(successes("acquire", waiters), successes("extend", extenders)) == [[], []]
            assert await successes("release", holders) == []
        finally:
            os.kill(cluster.nodes[1].pid, signal.SIGCONT)


@needs(*SYMFONY_PACKAGES)
@pytest.mark.parametrize("client", SYMFONY_URLS)
@pytest.mark.parametrize(
    ("key_options", "name"),
    [({"role": "read"}, "report"), ({"prefix": "symfony"}, "report"), ({}, "n" * 600), ({}, "n" * 70_000)],
    ids=["role", "prefix", "long name", "long command"],
)
async def test_symfony_throws_for_a_forbidden_or_invalid_lock(client, key_options, name, service, tmp_path):
    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        api_key = (await admin.create_key(**key_options)).api_key
    program = symfony(symfony_factory(SYMFONY_URLS[client]))
    cause = "" if client == "predis" else "NOPERM" if key_options else "LIMIT"
    async with running(program, tmp_path, environment(service, api_key, name)) as step:
        for _ in range(2):
            with pytest.raises(StepFailed, match=f"LockAcquiringException {cause}"):
                await step("acquire")


@needs(*SYMFONY_PACKAGES)
@pytest.mark.parametrize("client", SYMFONY_URLS)
async def test_symfony_keeps_a_lock_after_a_refusal_of_another_on_its_connection(client, service, tmp_path):
    refuse = """
    $kept = $factory->createLock('kept-' . getenv('NAME'), 300);
    $kept->acquire() or exit(1);
    try { $factory->createLock(str_repeat('n', 600))->acquire() and exit(1); } catch (Exception $error) {}
    $kept->refresh();
    $kept->isAcquired() or exit(1);
    """
    program = symfony(symfony_factory(SYMFONY_URLS[client]) + refuse)
    async with running(program, tmp_path, environment(service, service.api_key, client)) as step:
        assert [await step(name) for name in ("acquire", "extend", "release")] == [True] * 3


@needs(*php_packages("Symfony/Component/Semaphore", "Symfony/Component/Cache", "Predis"))
@pytest.mark.parametrize("client", SYMFONY_URLS)
@pytest.mark.parametrize("obstacle", ["none", "prefix", "wrong type"])
async def test_symfony_semaphore_admits_no_caller(client, obstacle, service, tmp_path):
    name = f"{client} {obstacle}"
    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        api_key = (await admin.create_key(prefix="other/" if obstacle == "prefix" else "")).api_key
    text = SEMAPHORE.replace("FACTORY", symfony_factory(SYMFONY_URLS[client], "Semaphore"))
    if obstacle == "wrong type":
        text += r"(new Predis\Client(getenv('HOLDFAST_RESP_URL')))->setex('{' . getenv('NAME') . '}:time', 60, 'x');"
    program = Program("Symfony", "php", text + PHP_LOOP)
    async with running(program, tmp_path, environment(service, api_key, name)) as step:
        for failing in ("acquire", "extend"):
            with pytest.raises(StepFailed, match="RuntimeException"):
                await step(failing)
        assert not await step("check")


@needs(module("django_redis"))
async def test_django_incr_fails_instead_of_counting_with_two_commands(settings):
    error, state = (await asyncio.to_thread(run, [sys.executable, "-c", DJANGO_INCR], settings)).splitlines()
    assert "'INCRBY' is not supported" in error
    assert state == "1 True"
