"""Other programs than a plain block, for asyncio and for threads. ``sdk`` runs one if it gets ``--variant``.

| variant | what the program does | its own report |
|---|---|---|
| ``idle`` | never checks its lock | |
| ``long_call`` | spends twice the TTL in one call into C that keeps the GIL (threads only) | ``returned`` |
| ``failed_acquire`` | lets another caller fail to acquire the object, and release it | ``released RESULT`` |
| ``late_job`` | lets a pool job of the object's previous block read the token | ``read RESULT`` |
| ``start_up`` | lets a thread or task acquire, drop the object and end, and closes the client at the end | |
| ``block_beside_worker`` | acquires the lock for a worker, and then tries a block | ``entered RESULT`` |
| ``try_then_wait`` | fails a try, waits in a helper, and releases the lock itself | ``tried`` |
| ``pass_on`` | passes a lock with ``renew=False`` on, and closes the client at the end | ``passed LOCK_ID`` |
| ``session_block`` | takes many locks in a session's block, and leaves it after a loss | ``unnamed COUNT`` |
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import ctypes
import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import holdfast
from tests.system.holders.programs.report import CLEAN_UP_S, STEP_S, report

OTHER_NAMES = [f"other/{number}" for number in range(20)]
"""Enough names that each group has some."""
GIVE_UP_S = 0.2
SLOW_CLEAN_UP_S = 2
"""A time by which all groups have reported the end of a session."""


def token_of(lock, options):
    return lock.tokens[options.name] if options.kind in ("lock_all", "skip_held") else lock.token


def read_token_later(lock, options, may_read):
    may_read.wait()
    try:
        report("read", token_of(lock, options))
    except (holdfast.NotHeld, holdfast.LockLost):
        report("read", "not-held")


@contextlib.contextmanager
def reporting_release():
    try:
        yield
    except holdfast.NotHeld:
        report("released", "not-held")
    else:
        report("released", "ok")


@contextlib.contextmanager
def reporting_entry():
    try:
        yield
    except holdfast.AlreadyHeld:
        report("entered", "already-held")


class Variants:
    def __init__(self, client, session, lock, options):
        self.client, self.session, self.lock, self.options = client, session, lock, options

    def _passable_lock(self):
        return self.client.lock(self.options.name, ttl=self.options.ttl, tree=self.options.kind == "tree", renew=False)

    def _new_lock(self):
        return self.client.lock(self.options.name, ttl=self.options.ttl)

    def _report_unnamed(self, losses):
        report("unnamed", len({self.options.name, *OTHER_NAMES}.difference(*(loss.names for loss in losses))))


class TaskVariants(Variants):
    async def idle(self):
        async with self._block():
            pass

    async def failed_acquire(self):
        async def give_up():
            with contextlib.suppress(holdfast.AlreadyHeld):  # A session refuses a name that it holds.
                assert not await self.lock.acquire(timeout=GIVE_UP_S)
            with reporting_release():
                await self.lock.release()

        async with self._block():
            await asyncio.create_task(give_up(), context=contextvars.Context())

    async def late_job(self):
        async def previous_block():
            async with self.lock:
                await asyncio.sleep(CLEAN_UP_S)  # The window of ``once`` ends meanwhile.
                return loop.run_in_executor(None, read_token_later, self.lock, self.options, may_read)

        loop, may_read = asyncio.get_running_loop(), threading.Event()
        job = await asyncio.create_task(previous_block())
        async with self._block():
            may_read.set()
            await job

    async def start_up(self):
        async def start():
            report("granted", (await self._new_lock().acquire()).token)
            has_started.set()

        has_started = asyncio.Event()
        asyncio.create_task(start())  # noqa: RUF006 - no task may await it or refer to it
        await has_started.wait()
        gc.collect()
        await self._work()
        await self.client.close()

    async def block_beside_worker(self):
        async def work():
            await self._work()
            await self.lock.release()

        report("granted", (await self.lock.acquire()).token)
        worker = asyncio.create_task(work())
        with reporting_entry():
            async with self.lock:
                report("entered", "ok")
        await worker

    async def try_then_wait(self):
        async def wait():
            report("granted", (await self.lock.acquire()).token)
            has_lock.set()

        assert not await self.lock.acquire(timeout=0)
        report("tried")
        has_lock = asyncio.Event()
        helper = asyncio.create_task(wait())
        await has_lock.wait()
        await helper
        await self._work()
        await self.lock.release()

    async def pass_on(self):
        lock = await self._passable_lock().acquire()
        report("granted", lock.token)
        report("passed", lock.id)
        await self._work()
        await self.client.close()

    async def session_block(self):
        async with self.session:
            for name in OTHER_NAMES:
                await self.session.lock(name).acquire()
            report("granted", (await self.lock.acquire()).token)
            self._report_unnamed([await self.session.lost])
            await asyncio.sleep(SLOW_CLEAN_UP_S)
            report("stopped")

    @contextlib.asynccontextmanager
    async def _block(self):
        async with self.lock as grant:
            report("granted", token_of(grant, self.options))
            yield
            await self._work()
            if self.options.kind == "claim":
                await grant.done()

    async def _work(self):
        while not self.options.finish.exists():
            # A request wakes the client's timers after a shift of the clock, but times out if it spans the shift.
            with contextlib.suppress(holdfast.Unavailable):
                await self.client.get("unused")
            await asyncio.sleep(4 * STEP_S)
        report("stopped")


class ThreadVariants(Variants):
    def idle(self):
        with self._block():
            pass

    def long_call(self):
        with self._block():
            ctypes.PyDLL(None).sleep(2 * self.options.ttl)
            report("returned")

    def failed_acquire(self):
        def give_up():
            with contextlib.suppress(holdfast.AlreadyHeld):  # A session refuses a name that it holds.
                assert not self.lock.acquire(timeout=GIVE_UP_S)
            with reporting_release():
                self.lock.release()

        with ThreadPoolExecutor() as pool, self._block():
            pool.submit(give_up).result()

    def late_job(self):
        def previous_block():
            with self.lock:
                time.sleep(CLEAN_UP_S)  # The window of ``once`` ends meanwhile.
                return pool.submit(read_token_later, self.lock, self.options, may_read)

        may_read = threading.Event()
        with ThreadPoolExecutor() as pool:
            job = pool.submit(previous_block).result()
            with self._block():
                may_read.set()
                job.result()

    def start_up(self):
        starter = threading.Thread(target=lambda: report("granted", self._new_lock().acquire().token))
        starter.start()
        starter.join()
        del starter
        gc.collect()
        self._work()
        self.client.close()

    def block_beside_worker(self):
        def work():
            self._work()
            self.lock.release()

        report("granted", self.lock.acquire().token)
        with ThreadPoolExecutor() as pool:
            worker = pool.submit(work)
            with reporting_entry(), self.lock:
                report("entered", "ok")
            worker.result()

    def try_then_wait(self):
        assert not self.lock.acquire(timeout=0)
        report("tried")
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: report("granted", self.lock.acquire().token)).result()
            self._work()
            self.lock.release()

    def pass_on(self):
        lock = self._passable_lock().acquire()
        report("granted", lock.token)
        report("passed", lock.id)
        self._work()
        self.client.close()

    def session_block(self):
        losses = []
        with self.session:
            self.session.on_lost(losses.append)
            for name in OTHER_NAMES:
                self.session.lock(name).acquire()
            report("granted", self.lock.acquire().token)
            self.session.lost.wait()
            time.sleep(SLOW_CLEAN_UP_S)
            self._report_unnamed(losses)
            report("stopped")

    @contextlib.contextmanager
    def _block(self):
        with self.lock as grant:
            report("granted", token_of(grant, self.options))
            yield
            self._work()
            if self.options.kind == "claim":
                grant.done()

    def _work(self):
        while not self.options.finish.exists():
            # A request wakes the client's timers after a shift of the clock, but times out if it spans the shift.
            with contextlib.suppress(holdfast.Unavailable):
                self.client.get("unused")
            time.sleep(4 * STEP_S)
        report("stopped")
