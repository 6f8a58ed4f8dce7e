"""Tests that a router logs once when the meta group goes silent, and once when its messages resume."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator

import pytest

from holdfast_router.meta.directory import Directory, MetaWatchdog
from tests.router.heartbeats import heartbeat
from tests.support.tenants import meta_of

SILENCE_S = 0.05


class Heard:
    """A watchdog and its directory, on a clock that only the test advances."""

    def __init__(self) -> None:
        self.now = 0.0
        self._directory = Directory(lambda: self.now, SILENCE_S)
        self._directory.apply_record(meta_of())
        self.watch = MetaWatchdog(self._directory)

    def beat(self, version: int = 1) -> None:
        self._directory.on_beat(heartbeat(version))
        self.watch.on_message()


@pytest.fixture
async def meta(caplog: pytest.LogCaptureFixture) -> AsyncIterator[Heard]:
    caplog.set_level(logging.INFO)
    heard = Heard()
    yield heard
    heard.watch.close()


async def said(caplog: pytest.LogCaptureFixture, lines: int) -> list[str]:
    async with asyncio.timeout(10):
        while len(caplog.messages) < lines:
            await asyncio.sleep(0.001)
    return caplog.messages


async def test_silence_and_recovery_are_each_logged_once(meta: Heard, caplog: pytest.LogCaptureFixture) -> None:
    meta.beat()
    meta.now += SILENCE_S
    (silent,) = await said(caplog, 1)
    assert "silent" in silent
    await asyncio.sleep(3 * SILENCE_S)
    assert caplog.messages == [silent], "the warning must not be repeated"
    for _ in range(3):
        meta.beat()
    assert "heard again" in (await said(caplog, 2))[1]
    meta.now += SILENCE_S
    assert (await said(caplog, 3))[2] == silent


async def test_nothing_is_logged_while_directory_is_fresh(meta: Heard, caplog: pytest.LogCaptureFixture) -> None:
    meta.beat()
    await asyncio.sleep(3 * SILENCE_S)
    assert caplog.messages == [], "the timer fired, but the directory was still fresh"


async def test_heartbeat_for_an_unknown_version_does_not_count_as_recovery(
    meta: Heard, caplog: pytest.LogCaptureFixture
) -> None:
    meta.beat()
    meta.now += SILENCE_S
    await said(caplog, 1)
    meta.beat(version=2)
    assert len(caplog.messages) == 1


async def test_silence_is_logged_if_meta_group_is_never_reached(meta: Heard, caplog: pytest.LogCaptureFixture) -> None:
    (silent,) = await said(caplog, 1)
    meta.beat()
    assert "heard again" in (await said(caplog, 2))[1]
    assert "silent" in silent
