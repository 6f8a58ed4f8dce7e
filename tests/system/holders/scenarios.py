"""The scenarios that a holder goes through. Each runs for all ways at once, followed by ``Case.check_end``."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import holdfast

from .case import LONG_TTL_S, NAME, Case, Rival
from .checks import check_loss, check_passes_on
from .holder import PATIENCE_S, START_S, Holder, NotKept, wait_until
from .ways import Trait

EXPIRING_TTL_S = 4
"""The TTL of locks that are meant to expire. If a busy machine makes one expire early, the same checks hold."""
KEPT_TTL_S = 7
"""The TTL of locks that must outlast an outage."""
ABANDONED_TTL_S = 10
"""The TTL of locks that must pass on within twice their TTL. It leaves room for the delays of a busy machine."""
BRIEF_TTL_S = 2
"""The TTL in scenarios that wait for several leases to end. After a stall, they repeat with a longer one."""
QUIET_S = 0.5
"""A time within which a lock that was released too early reaches its next holder."""
DAY_S = 24 * 3600
SILENT_ROUTER_S = 30
"""The time within which a waiter must leave a silent router."""
STREAM_START_S = 2
"""A time by which the clients' and the router's timers have opened a hold's stream, or sent a first heartbeat."""


@dataclass(frozen=True)
class Scenario:
    id: str
    play: Callable[[Case], Awaitable[None]]
    guarantees: frozenset[int]
    """The numbers of the guarantees in ``docs/guide/guarantees.md`` that the scenario checks."""
    ttl_s: int
    is_fast: bool
    """Whether ``make test-integration`` runs the scenario."""


SCENARIOS: list[Scenario] = []


def scenario(*guarantees: int, ttl_s: int = LONG_TTL_S, is_fast: bool = False):
    """Register a scenario. Guarantees 1 and 2 are checked at the end of every one."""

    def register(play):
        SCENARIOS.append(Scenario(play.__name__, play, frozenset({1, 2, *guarantees}), ttl_s, is_fast))
        return play

    return register


# Waiting.


async def serve_in_order(case: Case, meanwhile: Callable[[], Awaitable[object]] | None = None) -> None:
    """Check that three callers get the lock one at a time, in the order in which they asked."""
    rival = await case.rival().granted()
    holders = [await case.enqueue(place) for place in (1, 2, 3)]
    if meanwhile is not None:
        await meanwhile()
    await rival.release()
    for holder, behind in zip(holders, (2, 1, 0), strict=True):
        await holder.reported("granted")
        await case.has_waiters(behind)
        if behind:
            await case.offer()
        await holder.finish()


@scenario(5)
async def queue(case: Case) -> None:
    await serve_in_order(case)


@scenario(5)
async def queue_through_agent_reload(case: Case) -> None:
    await serve_in_order(case, lambda: case.stage.together("the agent is reloaded", case.agent.reload))


@scenario(5)
async def full_queue(case: Case) -> None:
    """A caller that finds the queue full keeps waiting, and gets the lock after those in the queue."""
    await case.stage.operator.set_tenant(case.tenant, waiters_per_lock=1)
    rival = await case.rival().granted()
    first = await case.enqueue()

    async def refusals() -> int:
        [usage] = [usage async for usage in case.stage.operator.usage(case.tenant)]
        return usage.refusals.get("waiters_per_lock", 0)

    async with case.stage.starting:
        second = case.start()
        await wait_until(refusals, "the full queue to refuse the second holder", START_S)
    await rival.release()
    await first.reported("granted")
    await case.has_waiters(1)
    await case.offer()
    await first.finish()
    await second.reported("granted")
    await second.finish()


@scenario(6)
async def timeout(case: Case) -> None:
    """An acquire that times out says so, and cannot get the lock later."""
    await case.rival().granted()
    async with case.stage.starting:
        holder = case.start(wait_s=1)
        await holder.ends_with("timeout", START_S)


@scenario(6)
async def cancel(case: Case) -> None:
    """A cancelled acquire leaves the queue."""
    await case.rival().granted()
    holder = await case.enqueue()
    holder.interrupt()
    await holder.ends_with("cancelled")
    await case.has_waiters(0)


async def grant_without_response(case: Case) -> tuple[Holder, int]:
    """Let the service grant the lock to a holder that does not receive the response. Return it and the token."""
    rival = await case.rival().granted()
    holder = await case.enqueue()
    await case.stage.together("the proxy drops responses", case.stage.proxy.drop_responses)
    await rival.release()
    return holder, (await case.holder_at_service()).token


@scenario(6, 9, is_fast=True)
async def cancel_after_grant(case: Case) -> None:
    """An acquire is cancelled after the service has granted it. The client releases the lock when it can."""
    holder, _ = await grant_without_response(case)
    holder.interrupt()
    await holder.ends_with("cancelled")
    reset_at = await case.stage.together("the proxy works again", case.stage.proxy.reset)
    await check_passes_on(case.rival(), reset_at, PATIENCE_S)


# Repeated requests.


async def replace_router_and_connections(case: Case) -> None:
    async def replace() -> None:
        await case.stage.restart_router(signal.SIGKILL)
        case.stage.proxy.reset()

    await case.stage.together("the router is killed and started, and the proxy works again", replace)


@scenario(4)
async def repeat_after_restart(case: Case) -> None:
    """The response to an acquire is lost with its router. The repeated request gets the first grant."""
    holder, token = await grant_without_response(case)
    await replace_router_and_connections(case)
    await holder.reported("granted")
    assert holder.token == token, f"the repeated request must get token {token}, got {holder.token}"
    await holder.finish()


@scenario(4)
async def late_copy_after_restart(case: Case) -> None:
    """A copy of a finished steal reaches a new router. It is refused, and the next holder keeps the lock."""
    holder = await case.hold("--steal")
    await holder.finish()
    await case.stage.together("the router is killed and started", lambda: case.stage.restart_router(signal.SIGKILL))
    await case.rival().granted()
    holder.send(signal.SIGUSR1)
    response = (await holder.reported("repeated")).details[0]
    assert response == "not-held", f"the copy must be refused with 'not-held', got {response!r}"


# Another client takes the lock away.


@scenario(7, is_fast=True)
async def steal(case: Case) -> None:
    holder = await case.hold()
    case.thief()
    await case.loses(holder, time.monotonic(), "stolen")


@scenario(7)
async def steal_now(case: Case) -> None:
    """The thief does not wait for the holder, which still learns of the loss and has the lower token."""
    holder = await case.hold()
    await case.thief(now=True).granted()
    await case.loses(holder, time.monotonic())


@scenario(7, 10)
async def late_save(case: Case) -> None:
    """A holder saves, and saves again during the next grant. The next holder of its kind loads the first save."""
    case.saves = True
    first = await case.hold()
    assert (await first.reported("saved", START_S)).details == (), "a new name must have no checkpoint"
    thief = await case.thief(now=True).granted()
    result = (await first.reported("saved_late", START_S)).details
    assert result == ("refused",), f"the late save must be refused, got {result}"
    await first.ends_with("lost")
    await thief.release()
    second = await case.hold()
    loaded = (await second.reported("saved", START_S)).details
    assert loaded == (str(first.token),), f"the next holder must load {first.token}, got {loaded}"
    await second.finish()
    saved = (await case.client.get(NAME)).checkpoint
    assert saved == holdfast.CheckpointInfo(str(second.token).encode(), second.token, restored=False)


@scenario(7)
async def loss_before_block(case: Case) -> None:
    """A grant is lost before its block starts. The block raises the loss, and does not acquire the lock again."""
    holder = await case.hold("--late-block")
    await (await case.thief(now=True).granted()).release()
    await holder.ends_with("lost", case.patience_s)
    assert len(holder.all("granted")) == 1, "the block has run under a new grant"


@scenario(7)
async def steal_during_router_restart(case: Case) -> None:
    """A steal notification is lost with the router. The next router notifies the holder, and the lock passes on."""

    async def is_revoked() -> bool:
        return any(holder.leaving for holder in (await case.client.get(NAME)).holders) or thief.task.done()

    holder = await case.hold()
    await case.stage.together("the proxy drops everything", case.stage.proxy.drop_everything)
    thief = case.thief()
    await wait_until(is_revoked, "the steal to reach the service")
    await replace_router_and_connections(case)
    await case.loses(holder, time.monotonic())


@scenario(7, ttl_s=KEPT_TTL_S)
async def steal_during_agent_restart(case: Case) -> None:
    """After an agent restart, the holder reclaims a lock that is being stolen."""
    holder = await case.hold()
    killed_at = await case.stage.together("the agent is killed", case.agent.stop)
    case.thief()
    await case.stage.together("the agent is started", case.agent.start)
    await case.loses(holder, killed_at)


@scenario(7)
async def force_release(case: Case) -> None:
    holder = await case.hold()
    case.rival()
    await case.client.force_release(NAME)
    await case.loses(holder, time.monotonic(), "forced")


@scenario(7)
async def release_elsewhere(case: Case) -> None:
    holder = await case.hold()
    case.rival()
    assert await case.release_by_token(holder.token), "the release was refused"
    await case.loses(holder, time.monotonic(), "released")


@scenario(7, ttl_s=KEPT_TTL_S)
async def end_session_elsewhere(case: Case) -> None:
    holder = await case.hold()
    session = (await case.holder_at_service()).session
    case.rival()
    await case.client.end_session(session)
    await case.loses(holder, time.monotonic())


@scenario(7)
async def end_session_with_many_locks(case: Case) -> None:
    """The loss names the locks of all groups. The end of the session's block releases them, long before their TTL."""
    holder = await case.hold("--variant", "session_block")
    rival = case.rival()
    await case.client.end_session((await case.holder_at_service()).session)
    ended = await holder.reported("ended")
    await check_passes_on(rival, ended.at, PATIENCE_S)
    unnamed = holder.first("unnamed").details[0]
    assert unnamed == "0", f"the loss must name all locks, but {unnamed} are missing"


# The holder's own program.


@scenario(8, ttl_s=DAY_S)
async def idle_for_two_days(case: Case) -> None:
    """A healthy holder never checks its lock. The service's clock stands still, so only the holder can see a loss."""
    await case.stage.together("the holders get a shifted clock", case.stage.use_shifted_clock)
    if case.way.has(Trait.AGENT):
        await case.use_own_agent()
    holder = await case.hold("--variant", "idle")
    case.rival()
    for _ in range(8):
        await case.stage.together("seven hours pass", lambda: case.stage.shift_clock(7))
        await asyncio.sleep(STREAM_START_S)
    await holder.finish()


@scenario(8, ttl_s=KEPT_TTL_S)
async def long_call(case: Case) -> None:
    """The holder's first step blocks its interpreter for twice its TTL. That does not count as a stopped process."""
    holder = await case.hold("--variant", "long_call")
    case.rival()
    await holder.reported("returned", case.patience_s)
    await holder.finish()


@scenario()
async def release_after_failed_acquire(case: Case) -> None:
    """Another thread or task gives up waiting for the holder's lock object, and then calls ``release()``."""
    holder = await case.hold("--variant", "failed_acquire")
    case.rival()
    result = (await holder.reported("released")).details[0]
    assert result == "not-held", f"the release must fail with 'not-held', got {result!r}"
    assert (await case.holder_at_service()).token == holder.token
    await holder.finish()


@scenario()
async def late_pool_job(case: Case) -> None:
    """A pool job outlives its block. It must not get the token of the next block on the same lock object."""
    holder = await case.hold("--variant", "late_job")
    result = (await holder.reported("read")).details[0]
    assert result != str(holder.token), "the job got the next holder's token"
    await holder.finish()


@scenario()
async def close_after_passing_on(case: Case) -> None:
    """A worker has renewed a lock by its LockID. The lock outlasts the sender's client, until the worker's release."""
    holder = await case.hold("--variant", "pass_on")
    lock_id = (await holder.reported("passed")).details[0]
    await case.client.renew(lock_id, ttl=case.ttl_s)
    await holder.finish()
    await holder.exit()
    assert await case.client.check(lock_id), "the worker's lock has ended with the sender's client"
    rival = case.rival()
    await case.has_waiters(1)
    await case.client.release(lock_id)
    await check_passes_on(rival, time.monotonic(), PATIENCE_S)


@scenario(8, ttl_s=BRIEF_TTL_S)
async def start_up_ends(case: Case) -> None:
    """A start-up thread or task acquires the lock, drops its object and ends. The lock stays for three TTLs."""
    holder = await case.hold("--variant", "start_up")
    rival = case.rival()
    await asyncio.wait([rival.task], timeout=3 * case.ttl_s)
    if rival.task.done():
        raise NotKept(f"{holder.label} lost the lock of its start-up code")
    await holder.finish()


@scenario()
async def block_beside_worker(case: Case) -> None:
    """A caller has acquired the lock for a worker. Its own block raises, and leaves the worker's grant alone."""
    holder = await case.hold("--variant", "block_beside_worker")
    case.rival()
    result = (await holder.reported("entered")).details[0]
    assert result == "already-held", f"the block must fail with 'already-held', got {result!r}"
    assert (await case.holder_at_service()).token == holder.token
    await holder.finish()


@scenario()
async def try_then_wait(case: Case) -> None:
    """A caller fails a try, and then waits in a helper. Its own release frees the lock."""
    rival = await case.rival().granted()
    async with case.stage.starting:
        holder = case.start("--variant", "try_then_wait")
        await holder.reported("tried", START_S)
    await rival.release()
    await holder.reported("granted")
    await holder.finish()


@scenario(7)
async def close(case: Case) -> None:
    """Another thread or task closes the client during the block. The lock passes on when the block has cleaned up."""
    holder = await case.hold()
    case.rival()
    holder.send(signal.SIGUSR1)
    await case.loses(holder, time.monotonic())


async def shut_down(case: Case, how: str, *options: str) -> tuple[Holder, Rival, str]:
    """Shut a program down while its worker goes on. Return it, a waiting rival, and the outcome that it must report."""
    holder = await case.hold("--shutdown", how, *options)
    rival = case.rival()
    holder.send(signal.SIGUSR1)
    done = await holder.reported("shut-down")
    if how == "exit" and case.way.has(Trait.AGENT_GRANTS):
        return holder, rival, "ok"  # The agent keeps the lock until the process has ended, so nothing is lost.
    is_cancelled = "cancellation" in case.way.signals and "--without-block" not in options
    signals = ("held", "on_lost", *(["cancellation"] if is_cancelled else []))
    await wait_until(lambda: {r.details[0] for r in holder.all("lost")} >= set(signals), f"the signals {signals}")
    check_loss(holder, signals, done.at)
    return holder, rival, "lost"


async def finish_after_shutdown(case: Case, how: str) -> None:
    """Check that the lock passes on when the worker leaves its block or releases its grant, and no sooner."""
    for options in ((), ("--without-block",)):
        holder, rival, outcome = await shut_down(case, how, *options)
        await asyncio.wait([rival.task], timeout=QUIET_S)
        holder.end_work()
        await holder.ends_with(outcome)
        await check_passes_on(rival, time.monotonic(), PATIENCE_S)
        await rival.release()


@scenario(7)
async def close_under_worker(case: Case) -> None:
    await finish_after_shutdown(case, "close")


@scenario(7)
async def session_end_under_worker(case: Case) -> None:
    await finish_after_shutdown(case, "session")


@scenario(7)
async def exit_under_worker(case: Case) -> None:
    """A daemon thread works during a slow exit handler. If it never finishes, the lock passes on after the exit."""
    await finish_after_shutdown(case, "exit")
    holder, rival, _ = await shut_down(case, "exit")
    await asyncio.wait([rival.task], timeout=QUIET_S)
    await holder.exit()
    await holder.reported("stopped")
    await check_passes_on(rival, time.monotonic(), PATIENCE_S)


@scenario(7, ttl_s=BRIEF_TTL_S)
async def shutdown_under_hung_worker(case: Case) -> None:
    """The worker never leaves its block. The lock passes on when its lease ends, although the process goes on."""
    for how in ("close", "session", *([] if case.way.has(Trait.AGENT_GRANTS) else ["exit"])):
        holder, rival, outcome = await shut_down(case, how)
        await (await rival.granted(case.patience_s)).release()
        holder.end_work()
        await holder.ends_with(outcome)


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def holder_paused(case: Case) -> None:
    """The lock is stolen from a paused process. When it continues, no old response makes it rely on the lock."""
    holder = await case.hold()
    holder.send(signal.SIGSTOP)
    await case.thief().granted(case.patience_s)
    holder.send(signal.SIGCONT)
    await case.loses(holder, time.monotonic())


@scenario(7, 9, ttl_s=ABANDONED_TTL_S)
async def holder_paused_too_long(case: Case) -> None:
    """The lock of a paused process passes on without a steal. The process learns of that when it continues."""
    holder, rival = await hold_before_rival(case)
    holder.send(signal.SIGSTOP)
    await check_passes_on(rival, time.monotonic(), 2 * case.ttl_s)
    holder.send(signal.SIGCONT)
    await case.loses(holder, time.monotonic())


@scenario()
async def release_in_outage(case: Case) -> None:
    """The block ends while the client is cut off. The client sends its release again when it can."""
    holder = await case.hold()
    await case.stage.together("the proxy drops everything", case.stage.proxy.drop_everything)
    holder.end_work()
    await holder.reported("stopped")
    await case.stage.together("the proxy works again", case.stage.proxy.reset)
    await holder.ends_with("ok")


@scenario(7)
async def max_duration(case: Case) -> None:
    """A hung holder loses its lock, which passes on long before its TTL although the holder does not release it."""
    holder = await case.hold("--max-duration", "4")
    await case.rival().granted()
    holder.end_work()
    await case.loses(holder, time.monotonic(), "expired")


# The holder cannot renew.


async def lose_in_outage(
    case: Case,
    what: str,
    begin: Callable[[], object],
    end: Callable[[], object],
    meanwhile: Callable[[Holder], Awaitable[object]] | None = None,
) -> None:
    """Begin an outage while a rival waits, and end it when all holders have stopped."""
    holder = await case.hold()
    case.rival()
    began_at = await case.stage.together(what, begin)
    if meanwhile is not None:
        await meanwhile(holder)
    await holder.stops_work(case.ttl_s + PATIENCE_S)
    await case.stage.together("the outage ends", end)
    await case.loses(holder, began_at)


async def lose_while_cut_off(case: Case, meanwhile: Callable[[Holder], Awaitable[object]] | None = None) -> None:
    proxy = case.stage.proxy
    await lose_in_outage(case, "the proxy drops everything", proxy.drop_everything, proxy.reset, meanwhile)


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def cut_off(case: Case) -> None:
    await lose_while_cut_off(case)


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def cut_off_and_released(case: Case) -> None:
    """The holder cannot learn that another client has released its lock, so the lock stays closed."""
    await lose_while_cut_off(case, lambda holder: case.release_by_token(holder.token))


async def break_unless_expired(case: Case, holder: Holder) -> None:
    with contextlib.suppress(holdfast.NotHeld):
        await case.client.force_release(NAME, token=holder.token)


@scenario(7, ttl_s=KEPT_TTL_S)
async def cut_off_broken_and_router_stopped(case: Case) -> None:
    """The router knows of a break and stops. The holder does not know, so the lock stays closed."""

    async def break_and_stop(holder: Holder) -> None:
        await break_unless_expired(case, holder)
        await case.stage.together("the router is restarted", lambda: case.stage.restart_router(signal.SIGTERM))

    await lose_while_cut_off(case, break_and_stop)


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def cut_off_broken_and_key_revoked(case: Case) -> None:
    async def break_and_revoke(holder: Holder) -> None:
        await break_unless_expired(case, holder)
        await case.stage.operator.revoke_key(case.key_id)

    await lose_while_cut_off(case, break_and_revoke)


@scenario()
async def try_after_quiet_release(case: Case) -> None:
    """A try gets the lock as soon as its release has returned, whether or not a read has recalled it before."""
    for is_recalled in (False, True):
        holder = await case.hold()
        holder.end_work()
        if is_recalled:
            await case.client.get(NAME)
        await holder.ends_with("ok")
        lock = await case.client.try_lock(NAME)
        assert lock is not None, f"a try was refused after {holder.label} had released the lock"
        await lock.release()


@scenario(ttl_s=30)
async def cut_off_with_idle_lock(case: Case) -> None:
    """The agent keeps a released lock and is cut off. After a break with ``now`` it must not grant that lock."""
    for _ in range(2):
        await (await case.hold()).finish()
    await case.stage.together("the proxy drops everything", case.stage.proxy.drop_everything)
    with contextlib.suppress(holdfast.NotHeld):  # The agent has released it on a busy machine.
        await case.client.force_release(NAME, now=True)
    rival = await case.rival().granted(case.patience_s)
    holder = case.start()
    with contextlib.suppress(AssertionError):  # A grant now is an overlap, which the end of the case reports.
        await holder.reported("granted", 2)
    await case.stage.together("the proxy works again", case.stage.proxy.reset)
    await rival.release()
    await holder.reported("granted")
    await holder.finish()


@scenario(7, ttl_s=EXPIRING_TTL_S, is_fast=True)
async def proxy_vanishes(case: Case) -> None:
    """The router sees the connection end, while the holder receives nothing."""
    await lose_in_outage(case, "the proxy vanishes", case.stage.proxy.vanish, case.stage.proxy.reset)


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def router_paused(case: Case) -> None:
    send = case.stage.cluster.router.signal
    await lose_in_outage(case, "the router is paused", lambda: send(signal.SIGSTOP), lambda: send(signal.SIGCONT))


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def agent_paused(case: Case) -> None:
    send = case.agent.send
    await lose_in_outage(case, "the agent is paused", lambda: send(signal.SIGSTOP), lambda: send(signal.SIGCONT))


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def agent_gone(case: Case) -> None:
    await lose_in_outage(case, "the agent is killed", case.agent.stop, lambda: None)


# Abandoned locks. While the proxy drops data, it keeps its connections to the router open and acknowledges everything.


async def hold_before_rival(case: Case) -> tuple[Holder, Rival]:
    """Return a holder and the rival that waits for its lock, once the programs of all cases have started."""
    holder = await case.hold()
    rival = case.rival()
    await asyncio.sleep(STREAM_START_S)
    await case.stage.together("all holders have their locks", lambda: None)
    if holder.first("lost") or rival.first("granted"):
        raise NotKept(f"{holder.label} lost its lock before the fault")
    return holder, rival


@scenario(9, ttl_s=ABANDONED_TTL_S)
async def holder_killed(case: Case) -> None:
    holder, rival = await hold_before_rival(case)
    holder.kill()
    await check_passes_on(rival, time.monotonic(), 2 * case.ttl_s)


@scenario(9, ttl_s=ABANDONED_TTL_S)
async def holder_frozen(case: Case) -> None:
    holder, rival = await hold_before_rival(case)
    holder.freeze()
    await check_passes_on(rival, time.monotonic(), 2 * case.ttl_s)
    holder.kill()


@scenario(9, ttl_s=ABANDONED_TTL_S)
async def holder_unreachable(case: Case) -> None:
    """The holder's network or machine fails behind the proxy."""
    holder, rival = await hold_before_rival(case)
    cut_at = await case.stage.together("the proxy drops everything", case.stage.proxy.drop_everything)
    await check_passes_on(rival, cut_at, 2 * case.ttl_s)
    holder.kill()


@scenario(9, ttl_s=ABANDONED_TTL_S)
async def waiter_unreachable(case: Case) -> None:
    """The lock goes to a waiter whose machine has failed behind the proxy. The bound counts from that grant."""
    rival = await case.rival().granted()
    holder = await case.enqueue()
    await case.stage.together("the proxy drops everything", case.stage.proxy.drop_everything)
    holder.kill()
    await rival.release()
    await check_passes_on(case.rival(), time.monotonic(), 2 * case.ttl_s)


@scenario(9)
async def router_silent_during_wait(case: Case) -> None:
    """The waiter tries again on a new connection, and gets the lock."""
    rival = await case.rival().granted()
    holder = await case.enqueue()
    await asyncio.sleep(STREAM_START_S)
    silent_at = await case.stage.together("open connections go silent", lambda: case.stage.proxy.silence(requests=True))
    await rival.release()
    await check_passes_on(holder, silent_at, SILENT_ROUTER_S)
    await holder.finish()


@scenario(6, 9)
async def cancel_during_grant(case: Case) -> None:
    """A wait is cancelled while its grant is on the way. The lock passes on long before its TTL ends."""
    rival = await case.rival().granted()
    holder = await case.enqueue()
    await case.stage.together("the proxy drops responses", case.stage.proxy.drop_responses)
    holder.send(signal.SIGSTOP)  # On a busy machine, it would give up its connection and open one that drops responses.
    await rival.release()
    await case.holder_at_service()
    await case.stage.together("new connections work", case.stage.proxy.admit_new_connections)
    holder.interrupt()
    holder.send(signal.SIGCONT)
    await check_passes_on(case.rival(), time.monotonic(), PATIENCE_S)
    await holder.ends_with("cancelled")


# Keys.


@scenario(7, ttl_s=EXPIRING_TTL_S)
async def key_revoked(case: Case) -> None:
    """The key is revoked during the block. A holder with a new key gets the lock afterwards."""
    if case.way.has(Trait.AGENT):
        await case.use_own_agent()  # An agent limits the wrong keys of a user, and all cases have one user.
    holder = await case.hold()
    rival = case.rival()
    await case.stage.operator.revoke_key(case.key_id)
    await case.loses(holder, time.monotonic() + 1)  # Routers apply the change within a second.
    await (await rival.granted(case.patience_s)).release()
    await case.use_new_key()
    case.ttl_s = KEPT_TTL_S
    await (await case.hold()).finish()


@scenario(7)
async def key_file_replaced(case: Case) -> None:
    """The agent's key file gets another valid key. Later locks are released, and a steal is still reported."""
    replace_key = await case.use_key_file()
    holder = await case.hold()
    await replace_key()
    holder.send(signal.SIGUSR2)
    await holder.reported("shared")
    case.thief()
    await case.loses(holder, time.monotonic(), "stolen")


# Short outages, which a lock outlasts.


async def keep_through(case: Case, what: str, fault: Callable[[], object], *, is_old: bool = False) -> None:
    """Cause a fault while a rival waits. With ``is_old``, first hold the lock for longer than its TTL."""

    async def outage() -> None:
        if inspect.isawaitable(result := fault()):
            await result
        await case.reach_service()  # The outage lasts while the router is busy with all the reconnecting clients.

    holder = await case.hold()
    case.rival()
    if is_old:
        await case.keeps(holder)
    await case.stage.together(what, outage)
    await case.keeps(holder)
    await holder.finish()


async def restart_router_under(case: Case, number: signal.Signals) -> None:
    what, restart = f"the router gets {number.name} and is started", lambda: case.stage.restart_router(number)
    if not case.way.has(Trait.HANG_UP):
        await keep_through(case, what, restart)
        return
    holder = await case.hold()
    case.rival()
    await case.loses(holder, await case.stage.together(what, restart), "left" if number == signal.SIGTERM else "")


@scenario(8, ttl_s=KEPT_TTL_S)
async def proxy_ends_connection(case: Case) -> None:
    await keep_through(case, "the proxy closes all connections", case.stage.proxy.reset)


@scenario(8, ttl_s=KEPT_TTL_S)
async def router_killed(case: Case) -> None:
    await restart_router_under(case, signal.SIGKILL)


@scenario(8, ttl_s=KEPT_TTL_S)
async def router_stopped(case: Case) -> None:
    await restart_router_under(case, signal.SIGTERM)


@scenario(8, ttl_s=KEPT_TTL_S)
async def router_reloaded(case: Case) -> None:
    await keep_through(case, "the router gets SIGHUP", lambda: case.stage.cluster.router.signal(signal.SIGHUP))


@scenario(3, ttl_s=KEPT_TTL_S)
async def node_killed(case: Case) -> None:
    """The only node is killed and starts from its disk. The grant is still there."""
    await keep_through(case, "the node is killed and started", case.stage.restart_node)


@scenario(ttl_s=KEPT_TTL_S)
async def agent_killed(case: Case) -> None:
    await keep_through(case, "the agent is killed and started", lambda: case.agent.restart(signal.SIGKILL), is_old=True)


@scenario(ttl_s=KEPT_TTL_S)
async def agent_stopped(case: Case) -> None:
    await keep_through(case, "the agent is restarted", lambda: case.agent.restart(signal.SIGTERM), is_old=True)


@scenario(8, ttl_s=KEPT_TTL_S)
async def agent_reloaded(case: Case) -> None:
    await keep_through(case, "the agent is reloaded", case.agent.reload, is_old=True)


# Changes to the number of groups.


async def set_groups(case: Case, groups: int) -> None:
    await case.stage.operator.set_cluster(groups=groups)
    cluster = await case.stage.operator.wait_until_settled(timeout=4 * PATIENCE_S)
    assert cluster.settled, f"the cluster waits for {cluster.waiting}"


@scenario(8, ttl_s=KEPT_TTL_S)
async def slots_move(case: Case) -> None:
    """The name moves between two holders. Then groups are added, and the second holder keeps its lock."""
    await case.use_tenant_in(2)
    await (await case.hold()).finish()
    await case.offer()
    await case.stage.together("group 2 is drained", lambda: set_groups(case, 1))
    await keep_through(case, "slots move to groups 2 and 3", lambda: set_groups(case, 3))
