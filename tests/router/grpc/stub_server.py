"""A gRPC server whose operations are stubs, for tests of the gRPC layer alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import cast

from holdfast_common.protocol.messages import MetaRecord
from holdfast_router.grpc import GrpcServer
from holdfast_router.meta.directory import Directory
from holdfast_router.operations import Caller, Operations
from holdfast_router.operations.recent_callers import RecentCallers
from holdfast_router.operations.requests import Acquire, Done, Get, LockState, Release, Watch
from holdfast_router.operations.requests import Grant as Granted
from tests.router.heartbeats import heartbeat
from tests.support.tenants import meta_of

BUSY = "busy"


class Failing:
    """Fake operations that block, or raise the error that a test has set."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self.error: BaseException | None = None
        self.callers: list[Caller] = []
        self.recent_callers = RecentCallers()
        self.shown = 0
        """The number of states produced for the lock ``BUSY``, which changes continuously."""
        self.watched = 0
        """The number of open watches."""

    def caller(self, key: str, address: str = "", request: bytes = b"") -> Caller:
        return Caller(self._directory.authenticate(key), 0.0, address, request)

    def count_overloaded(self, tenant: int) -> None:
        """Count nothing, because the stub has no usage counters."""

    async def acquire(self, caller: Caller, asked: Acquire) -> Granted:
        self.callers.append(caller)
        if self.error is not None:
            raise self.error
        await asyncio.Event().wait()
        raise AssertionError

    async def release(self, caller: Caller, asked: Release) -> Done:
        self.callers.append(caller)
        await asyncio.Event().wait()
        raise AssertionError

    async def get(self, caller: Caller, asked: Get) -> LockState:
        return LockState(
            name=asked.name, held=False, holder_count=0, waiters=0, capacity=0, closed_ms=0, holders=[], marks=[]
        )

    async def watch(self, caller: Caller, asked: Watch) -> AsyncIterator[LockState]:
        return self._shown(caller, asked)

    async def _shown(self, caller: Caller, asked: Watch) -> AsyncIterator[LockState]:
        self.watched += 1
        try:
            yield await self.get(caller, Get(name=asked.name or ""))
            while asked.name == BUSY:
                self.shown += 1
                yield await self.get(caller, Get(name=BUSY * 10_000))
            await asyncio.Event().wait()
        finally:
            self.watched -= 1


class StubServer:
    """A gRPC server in the test's event loop, with stub operations behind it."""

    def __init__(self) -> None:
        self.directory = Directory(lambda: 0.0)
        self.directory.apply_record(meta_of())
        self.directory.on_beat(heartbeat())
        self.failing = Failing(self.directory)
        self.is_ready = True
        self.front = GrpcServer(cast(Operations, self.failing), self.directory, lambda: self.is_ready)

    def hears(self, record: MetaRecord) -> None:
        assert self.directory.apply_record(record)
