"""The calls that end a grant or a session without its lock object, possibly one of another process.

If the holder belongs to the calling client, they notify it first, because its notification could arrive too late.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

from holdfast._client.inspection import check, until_ready
from holdfast._transport.agent.aio import LinkWithAgent
from holdfast._transport.base import Connector
from holdfast._util.arguments import reason_of, token_of
from holdfast._util.wait_for_release import until_let_go
from holdfast.core.agent import AgentCore
from holdfast.core.agent_hold import AgentHold
from holdfast.core.backend import BackendHold
from holdfast.core.lock import Hold
from holdfast.core.refusals import refusal
from holdfast.errors import HoldfastError, InvalidArgument, NotHeld, after_a_change
from holdfast.protocol.frames import Kind, Options, Reason, Status
from holdfast.protocol.names import check_name
from holdfast.protocol.security.lockid import parse_lock_id


async def notify_of_steal(link: Connector, name: str, token: int, reason: str, agent: AgentCore) -> None:
    """Notify the client's earlier holders, because their notifications may arrive after the grant of ``token``."""
    holds: list[Hold | AgentHold] = [*Hold.valid_in(link.core, name, 0), *agent.holds_of(name, 0)]
    for hold in holds:
        if hold.token < token:
            hold.lose(Reason.STOLEN, reason)


async def release(link: Connector, lock_id: str) -> None:
    """Release a lock by its LockID, and wait until its holder has stopped relying on it."""
    await until_ready(link)
    found = parse_lock_id(lock_id, link.core.tenant, link.core.signing_key)
    link.core.check_open()
    mine: Sequence[BackendHold] = Hold.valid_in(link.core, found.name, found.token)
    if isinstance(link, LinkWithAgent):
        mine = mine or link.agent.valid_holds(found.name, found.token)
    if mine:
        waiters = [link.waiter() for _ in mine]
        for hold, waiter in zip(mine, waiters, strict=True):
            hold.release_by_token(waiter)
        failed = None
        for waiter in waiters:
            try:
                await waiter
            except HoldfastError as error:
                failed = error
        if failed is not None:
            raise failed
        return
    left_ms = await _held_call(link, Kind.RELEASE, found.name, found.token, None)
    await until_let_go(lambda: check(link, lock_id, None), left_ms, pause=link.pause, within=link.within)


async def force_release(
    link: Connector, name: str, token: int, reason: str, now: bool, agent: AgentCore | None
) -> None:
    """Break a lock. ``agent`` is the back end of the locks that an agent holds for the client."""
    check_name(name)
    token_of(token)
    options = Options(reason=reason_of(reason), now=bool(now))
    _check(link, Kind.FORCE, name, options)
    mine = Hold.valid_in(link.core, name, token) if now else []
    for hold in mine:
        hold.lose(Reason.FORCED, reason)
    through_agent = agent.holds_of(name, token) if now and agent is not None else []
    try:
        with (
            after_a_change() if mine or through_agent else nullcontext(),
            agent.broken_first(through_agent, reason) if agent is not None else nullcontext(),
        ):
            await _held_call(link, Kind.FORCE, name, token, options)
    except BaseException:
        # The lock objects already count these holds as lost, so release them even though the request failed.
        for hold in mine:
            hold.group.release_grant(hold.name, hold.token)
        raise


async def _held_call(link: Connector, kind: Kind, name: str, token: int, options: Options | None) -> object:
    """Send a request that requires the lock to be held, and return the detail of the response."""
    status, _, detail = await link.ask(kind, name, token, options)
    if status == Status.NOT_HELD:
        raise NotHeld(f"lock {name!r} is not held{f' under token {token}' if token else ''}")
    if status != Status.OK:
        raise refusal(status, detail, name, None)
    return detail


async def end_session(link: Connector, session_id: str, reason: str, now: bool) -> None:
    """End a session in every shard group."""
    try:
        number = bytes.fromhex(session_id)
    except ValueError:
        number = b""
    if len(number) != 16:
        raise InvalidArgument(f"session_id must be 32 hexadecimal digits, got {session_id!r}")
    mine = link.core.sessions.get(number)
    options = Options(session=number, reason=reason_of(reason), now=bool(now) or mine is not None)
    _check(link, Kind.END, "", options)
    leases = mine.revoke(reason) if mine is not None else []
    try:
        with after_a_change() if mine is not None else nullcontext():
            await _end_everywhere(link, session_id, options)
    except BaseException:
        # The session already counts as lost here, so keep ending its leases until every group has responded.
        for group, lease in leases:
            group.end_lease(lease)
        raise


async def _end_everywhere(link: Connector, session_id: str, options: Options) -> None:
    await until_ready(link)
    found = False
    for group in link.core.known_groups():
        with after_a_change() if found else nullcontext():
            status, _, detail = await link.ask(Kind.END, "", 0, options, group)
            if status not in (Status.OK, Status.LEASE_ENDED):
                raise refusal(status, detail, "", None)
        found = found or status == Status.OK
    if not found:
        raise NotHeld(f"session {session_id} does not exist")


def _check(link: Connector, kind: Kind, name: str, options: Options | None) -> None:
    link.core.check_open()
    link.core.check_permission(kind, name, options)
