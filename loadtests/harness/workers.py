"""Workers in forked processes. They keep their connections open, and run functions that the parent sends them."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from multiprocessing.connection import Connection
from typing import Any, Self

import uvloop

RESPONSE_TIMEOUT_S = 60.0

Connect = Callable[[AsyncExitStack, range], Awaitable[list[Any]]]
"""A function that creates the workers of one process from their numbers."""


class RunFailed(Exception):
    """The measurement could not be completed."""


class Child:
    """A forked process that runs ``main(pipe, *arguments)`` and exits when its parent does."""

    def __init__(self, main: Callable[..., Awaitable[None]], *arguments: object) -> None:
        context = multiprocessing.get_context("fork")
        self.pipe, theirs = context.Pipe()
        self.process = context.Process(target=_run, args=(self.pipe, main, theirs, *arguments), daemon=True)
        self.process.start()
        theirs.close()

    def receive(self, timeout_s: float = RESPONSE_TIMEOUT_S) -> Any:
        if not self.pipe.poll(timeout_s):
            raise RunFailed(f"a client process did not respond within {timeout_s:g} s")
        try:
            return self.pipe.recv()
        except (EOFError, ConnectionError):
            raise RunFailed("a client process has failed; its error is above") from None

    def close(self) -> None:
        self.process.kill()
        self.process.join()
        self.pipe.close()


def _run(parents_end: Connection, main: Callable[..., Awaitable[None]], *arguments: object) -> None:
    async def run_until_parent_exits() -> None:
        # Watch the parent without a thread, because a leader does not resign on SIGTERM while another thread runs.
        parent = multiprocessing.parent_process()
        assert parent is not None
        asyncio.get_running_loop().add_reader(parent.sentinel, os._exit, 1)
        await main(*arguments)

    parents_end.close()  # Otherwise a send to a dead parent could block forever.
    gc.freeze()  # A garbage collection would copy the parent's memory in the middle of a measurement.
    uvloop.run(run_until_parent_exits())


class Workers:
    def __init__(self, connect: Connect, count: int, processes: int) -> None:
        self._children = [Child(_serve, connect, range(at, count, processes)) for at in range(min(count, processes))]
        self.pids = [child.process.pid for child in self._children]

    def __enter__(self) -> Self:
        try:
            self.results()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        for child in self._children:
            child.close()

    def start(self, work: Callable[..., Awaitable[Any]], *arguments: object) -> None:
        """Make each worker run ``work(worker, *arguments)`` in a task."""
        for child in self._children:
            child.pipe.send((work, arguments))

    def results(self, after_s: float = 0.0) -> list[Any]:
        """Wait for the result of each worker. ``after_s`` is the time for which they are expected to run."""
        return [result for child in self._children for result in child.receive(after_s + RESPONSE_TIMEOUT_S)]


async def _serve(pipe: Connection, connect: Connect, numbers: range) -> None:
    started: asyncio.Queue[Any] = asyncio.Queue()
    loop = asyncio.get_running_loop()

    def receive() -> None:
        work, arguments = pipe.recv()
        started.put_nowait(asyncio.gather(*(work(worker, *arguments) for worker in workers)))

    async with AsyncExitStack() as stack:
        workers = await connect(stack, numbers)
        loop.add_reader(pipe.fileno(), receive)
        os.set_blocking(pipe.fileno(), True)  # Undo uvloop's change: results can exceed the pipe's buffer.
        pipe.send([])
        while True:
            pipe.send(await (await started.get()))
