"""A child's side of a service with several processes."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Final

from holdfast_common.lifetime import die_with

from .channel import Channel

VARIABLE: Final = "HOLDFAST_CHILD"
"""The variable with a child's number, its parent's pid, its socket and the number of its earlier starts."""
EXIT_REMOVED: Final = 10
"""The exit code of a child that its cluster has removed. The service is ready without it."""

Scrape = Callable[[str, float], Awaitable[tuple[str, bytes]]]
"""A function like ``Instruments.scrape``."""


class Child:
    """This process, as its parent sees it. It counts as started once it has called :meth:`report`."""

    def __init__(self, number: int, descriptor: int, *, is_restart: bool) -> None:
        self.number = number
        self.is_restart = is_restart
        """Whether the same parent has run this child before."""
        self.shares_ports = False
        """Whether this process listens on the same ports as its siblings."""
        self.own_page: Scrape | None = None
        """The source of this process's part of the metrics page, once it has one."""
        os.set_inheritable(descriptor, False)
        self._channel = Channel(socket.socket(fileno=descriptor), {"status": self._status, "page": self._page})
        self._task: asyncio.Task[None] | None = None

    def report(
        self,
        why_unready: Callable[[], Awaitable[str]],
        is_cluster_down: Callable[[], bool],
        why_not_voting: Callable[[], str],
    ) -> None:
        """Respond to the parent with these functions from now on. ``report_start`` calls this."""
        self._why_unready, self._is_cluster_down, self._why_not_voting = why_unready, is_cluster_down, why_not_voting
        self._task = self._task or asyncio.create_task(self._channel.run(), name="parent")

    async def scrape(self, accept: str, zero_period_s: float = 0.0) -> tuple[str, bytes]:
        """Return the merged metrics page of all children. Raise ``ConnectionError`` if the parent is gone."""
        if (response := await self._channel.request("page", accept, zero_period_s)) is None:
            raise ConnectionError("the parent process does not respond")
        return response[0], response[1]

    async def _status(self, checks_readiness: bool) -> tuple[str, str, bool]:
        return await self._why_unready() if checks_readiness else "", self._why_not_voting(), self._is_cluster_down()

    async def _page(self, accept: str, zero_period_s: float) -> tuple[str, bytes] | None:
        return None if self.own_page is None else await self.own_page(accept, zero_period_s)


@cache
def this_child() -> Child | None:
    """Return this process if a parent has started it, and otherwise None. A child dies with its parent from then on."""
    if not (text := os.environ.pop(VARIABLE, "")):
        return None
    number, parent_pid, descriptor, starts = map(int, text.split(","))
    die_with(parent_pid)
    return Child(number, descriptor, is_restart=starts > 0)
