"""A tenant can name itself with ``--tenant``, and its listings wait for the rate limit of administration."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster
from holdfast.testing import fresh_tenant
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long
NAMES = [f"files/{number:04}" for number in range(6000)]
"""Sixty pages. The standard plan admits forty requests at once, and then twenty per second."""


@pytest.fixture
def tenant(service: LocalCluster) -> Iterator[str]:
    with fresh_tenant(service, plan="standard") as made:
        yield made.id


@pytest.fixture
def own_key_only(tenant: str, tmp_path: Path) -> dict[str, str]:
    return {**os.environ, "HOLDFAST_OPERATOR_KEY": "", "XDG_STATE_HOME": str(tmp_path)}


async def test_long_listing_with_own_key_is_complete(tenant: str, own_key_only: dict[str, str]) -> None:
    async with holdfast.connect(timeout=60) as client:
        await client.offer(*NAMES)
    done = await asyncio.to_thread(command, "list", "--tenant", tenant, "--json", environment=own_key_only)
    assert done.returncode == 0, done.stderr
    assert [lock["name"] for lock in json.loads(done.stdout)] == NAMES


async def test_iterators_wait_when_the_rate_is_used_up(service: LocalCluster) -> None:
    with fresh_tenant(service, plan="free") as made:
        async with holdfast.admin.connect(service.url, made.api_key, timeout=30) as admin:
            for listing, rows in ((admin.locks, 0), (admin.sessions, 0), (admin.audit, 1), (admin.usage, 1)):
                with contextlib.suppress(holdfast.Throttled):
                    while True:
                        await admin.tenant()
                assert len([each async for each in listing()]) == rows


@pytest.mark.parametrize("words", [("key", "list"), ("tenant", "show")], ids=" ".join)
def test_tenant_can_be_an_argument_or_an_option(tenant: str, words: tuple[str, str]) -> None:
    key_id = os.environ["HOLDFAST_API_KEY"].split("_")[1]
    assert key_id in command(*words, tenant, "--json").stdout
    assert key_id in command(*words, "--tenant", tenant, "--json").stdout
    both = command(*words, tenant, "--tenant", "default")
    assert (both.returncode != 0, "must be the same" in both.stderr) == (True, True), both.stderr
