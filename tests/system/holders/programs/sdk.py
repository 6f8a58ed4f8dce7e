"""Hold a lock, a session's lock or a recipe with the SDK.

SIGUSR1 closes the client from another thread or task. After SIGUSR2, other threads or tasks use other locks through the
same client, and the program then reports ``shared``.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import holdfast
import holdfast.sync
from tests.system.holders.programs import sdk_shutdowns
from tests.system.holders.programs.report import CLEAN_UP_S, SAVES, STEP_S, await_end_of_input, parser, report
from tests.system.holders.programs.sdk_reports import (
    TIMEOUT_S,
    check_held,
    on_lost,
    reporting_late_save,
    reporting_outcome,
)
from tests.system.holders.programs.sdk_variants import OTHER_NAMES, TaskVariants, ThreadVariants, token_of

WINDOW_S = 0.2
"""The window of ``once``. It is shorter than any run, so that every caller is due."""
SIGNALS_S = 3
"""How long a program that has seen a loss waits for the other signals of that loss."""


def make_lock(client, session, options):
    name, times = options.name, {"ttl": options.ttl, "wait": options.wait, "max_duration": options.max_duration}
    match options.kind:
        case "session":
            return session.lock(name, wait=options.wait, max_duration=options.max_duration)
        case "once" | "once_without_retry":
            return client.once(name, every=WINDOW_S, retry=options.kind == "once", **times)
        case "claim":
            return client.claim_any(prefix=name.rpartition("/")[0] + "/", **times)
        case "claim_by_name":
            return client.claim_any([name], **times)
        case "reentrant":
            return client.lock(name, reentrant=True, **times)
        case "lazy":
            return client.lock(name, release="lazy", **times)
        case "lock_all":
            return client.lock_all([name, "another"], **times)
        case "skip_held":
            return client.lock_all([name, "another"], skip_held=True, **times | {"wait": None})
        case "election":
            return client.election(name, ttl=options.ttl, max_duration=options.max_duration).campaign(wait=options.wait)
        case _:
            return client.lock(name, tree=options.kind == "tree", **times)


def report_grant(lock, options):
    report("granted", token_of(lock, options))


def hang(options):
    while not options.finish.exists():
        time.sleep(STEP_S)


async def lose_in_task(lock, options):
    """Acquire the lock, and return its grant when that is lost.

    This polls, because a task whose wait on ``lost`` has returned knows of the loss, and its block may acquire again.
    """
    grant = await lock.acquire()
    report_grant(grant, options)
    grant = grant.hand_over()
    while grant.held:
        await asyncio.sleep(STEP_S)
    report("stopped")
    return grant


def lose_in_thread(lock, options):
    grant = lock.acquire()
    report_grant(grant, options)
    grant = grant.hand_over()
    while grant.held:
        time.sleep(STEP_S)
    report("stopped")
    return grant


async def work_in_task(lock, options):
    report_grant(lock, options)
    lock.on_lost(on_lost)
    if SAVES:
        loaded = await lock.load_checkpoint()
        await lock.save_checkpoint(str(lock.token))
        report("saved", loaded.decode())

    async def await_loss(lost):
        reason = await lost
        report("lost", "lost", reason.name.lower())

    listener = asyncio.create_task(await_loss(lock.lost))
    try:
        while not options.finish.exists():
            if not check_held(lock):
                await asyncio.sleep(SIGNALS_S)
                break
            await asyncio.sleep(STEP_S)
        await asyncio.sleep(CLEAN_UP_S)
    except asyncio.CancelledError:
        report("lost", "cancellation")
        check_held(lock)
        if SAVES:
            with reporting_late_save():
                await lock.save_checkpoint("late")
        await asyncio.sleep(CLEAN_UP_S)
        if options.max_duration:
            await asyncio.to_thread(hang, options)
        raise
    finally:
        listener.cancel()
        report("stopped")
    if options.kind == "claim":
        await lock.done()


async def run_tasks(options):
    async def hold():
        with reporting_outcome():
            for _ in range(2 if options.kind == "reused" else 0):
                if earlier := await client.try_lock(options.name, ttl=options.ttl):
                    assert earlier.held_by == held_by
                    await earlier.release()
            lock = make_lock(client, session, options)
            if options.variant:
                await getattr(TaskVariants(client, session, lock, options), options.variant)()
                return
            async with await lose_in_task(lock, options) if options.late_block else lock as lock:
                await work_in_task(lock, options)

    async def use_lock(name):
        async with client.lock(name, ttl=options.ttl):
            await asyncio.sleep(STEP_S / 10)

    async def share():
        await asyncio.gather(*map(use_lock, OTHER_NAMES))
        report("shared")

    loop, tasks = asyncio.get_running_loop(), []
    held_by = "agent" if options.style == "asyncio_held_by_agent" else "client"
    client = await holdfast.connect(timeout=TIMEOUT_S, held_by=held_by)
    session = client.session(ttl=options.ttl) if options.kind == "session" else None
    holding = asyncio.create_task(hold())
    loop.add_signal_handler(signal.SIGINT, holding.cancel)
    loop.add_signal_handler(signal.SIGUSR1, lambda: tasks.append(asyncio.create_task(client.close())))
    loop.add_signal_handler(signal.SIGUSR2, lambda: tasks.append(asyncio.create_task(share())))
    await holding
    await asyncio.to_thread(await_end_of_input)
    await client.close()


def work_in_thread(lock, options):
    """Work under the lock, either polling or listening for a loss. Doing both could hide a fault in one of them."""
    report_grant(lock, options)
    if SAVES:
        loaded = lock.load_checkpoint()
        lock.save_checkpoint(str(lock.token))
        report("saved", loaded.decode())
    if options.style == "polls":
        while (is_held := check_held(lock)) and not options.finish.exists():
            time.sleep(STEP_S)
        if not is_held:
            lock.on_lost(on_lost)
            if lock.lost.wait(SIGNALS_S):
                report("lost", "lost")
    else:
        lock.on_lost(on_lost)
        lost = lock.lost
        check_held(lock)
        while not (is_lost := lost.wait(STEP_S)) and not options.finish.exists():
            if options.style == "both" and not check_held(lock):
                is_lost = lost.wait(SIGNALS_S)
                break
        if is_lost:
            report("lost", "lost")
            check_held(lock)
    if SAVES and not lock.held:
        with reporting_late_save():
            lock.save_checkpoint("late")
    time.sleep(CLEAN_UP_S)
    if options.max_duration:
        hang(options)
    report("stopped")
    if options.kind == "claim":
        lock.done()


def run_threads(options):
    def use_lock(name):
        with client.lock(name, ttl=options.ttl):
            time.sleep(STEP_S / 10)

    def act_on_signal():
        if signal.sigwait(signals) == signal.SIGUSR1:
            client.close()
            return
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(use_lock, OTHER_NAMES))
        report("shared")

    signals = {signal.SIGUSR1, signal.SIGUSR2}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    client = holdfast.sync.connect(timeout=TIMEOUT_S)
    threading.Thread(target=act_on_signal, daemon=True).start()
    session = client.session(ttl=options.ttl) if options.kind == "session" else None
    with reporting_outcome():
        # An agent keeps a lock that its machine has used before, and makes the next grant itself.
        for _ in range(2 if options.kind == "reused" else 0):
            if earlier := client.try_lock(options.name, ttl=options.ttl):
                earlier.release()
        lock = make_lock(client, session, options)
        if options.variant:
            getattr(ThreadVariants(client, session, lock, options), options.variant)()
        else:
            with lose_in_thread(lock, options) if options.late_block else lock as lock:
                work_in_thread(lock, options)
    await_end_of_input()
    client.close()


def main():
    arguments = parser()
    arguments.add_argument("--kind", required=True)
    arguments.add_argument("--max-duration", type=float, help="also hang after the loss, until the work is ended")
    arguments.add_argument("--late-block", action="store_true", help="enter the block when its grant is already lost")
    arguments.add_argument("--variant", help="run this program of sdk_variants instead of a plain block")
    arguments.add_argument("--shutdown", choices=("close", "session", "exit"), help="run sdk_shutdowns instead")
    arguments.add_argument("--without-block", action="store_true", help="let its worker use acquire() and release()")
    styles = ("asyncio", "asyncio_held_by_agent", "polls", "listens", "both")
    arguments.add_argument("--style", required=True, choices=styles)
    options = arguments.parse_args()
    if options.shutdown:
        sdk_shutdowns.run(options)
    elif options.style.startswith("asyncio"):
        asyncio.run(run_tasks(options))
    else:
        run_threads(options)


if __name__ == "__main__":
    main()
