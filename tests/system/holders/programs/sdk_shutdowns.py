"""A program that shuts down while a worker has its lock. ``sdk`` runs it if it gets ``--shutdown``.

After SIGUSR1, another thread or task closes the client, ends the session or exits, and the program reports
``shut-down``. The worker runs in a daemon thread. It goes on after a loss, until the file FINISH exists.
"""

from __future__ import annotations

import asyncio
import atexit
import signal
import threading
import time

import holdfast
import holdfast.sync
from holdfast._transport import exit_handlers
from tests.system.holders.programs.report import STEP_S, await_end_of_input, report
from tests.system.holders.programs.sdk_reports import TIMEOUT_S, check_held, on_lost, reporting_outcome


def run(options):
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    shut_down = start_task(options) if options.style.startswith("asyncio") else start_thread(options)
    signal.sigwait({signal.SIGUSR1})
    if options.shutdown == "exit":
        register_last(linger)
    else:
        shut_down()
        report("shut-down")
        await_end_of_input()


def register_last(handler):
    """Register an exit handler as if before the SDK's import, which the fork server or a mutant has already made."""
    atexit.register(handler)
    for each in exit_handlers._handlers:
        atexit.unregister(each)
        atexit.register(each)


def linger():
    report("shut-down")
    await_end_of_input()
    report("stopped")  # The worker may have gone on until now.


def prepare(client, options):
    """Return the worker's lock, and the method that shuts down."""
    if options.shutdown == "session":
        session = client.session(ttl=options.ttl)
        return session.lock(options.name, wait=options.wait), session.end
    return client.lock(options.name, ttl=options.ttl, wait=options.wait), client.close


def steps(lock, options):
    """Yield between the steps of the work."""
    lock.on_lost(on_lost)
    is_held = check_held(lock)
    report("granted", lock.token)
    while not options.finish.exists():
        yield
        is_held = is_held and check_held(lock)
    report("stopped")


def start_thread(options):
    def work():
        for _ in steps(lock, options):
            time.sleep(STEP_S)

    def hold():
        with reporting_outcome():
            if options.without_block:
                lock.acquire()
                work()
                lock.release()
            else:
                with lock:
                    work()

    lock, shut_down = prepare(holdfast.sync.connect(timeout=TIMEOUT_S), options)
    threading.Thread(target=hold, daemon=True).start()
    return shut_down


def start_task(options):
    async def work():
        for _ in steps(lock, options):
            try:
                await asyncio.sleep(STEP_S)
            except asyncio.CancelledError:
                report("lost", "cancellation")

    async def hold():
        with reporting_outcome():
            if options.without_block:
                await lock.acquire()
                await work()
                await lock.release()
            else:
                async with lock:
                    await work()

    async def connect():
        held_by = "agent" if options.style == "asyncio_held_by_agent" else "client"
        return prepare(await holdfast.connect(timeout=TIMEOUT_S, held_by=held_by), options)

    async def call_shut_down():
        await shut_down()

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    lock, shut_down = asyncio.run_coroutine_threadsafe(connect(), loop).result()
    asyncio.run_coroutine_threadsafe(hold(), loop)
    return lambda: asyncio.run_coroutine_threadsafe(call_shut_down(), loop).result()
