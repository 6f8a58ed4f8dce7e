"""The calls that renew or end a grant, or end a session, without its object, which may belong to another process.

If they end a grant of the calling client, they notify its holder first, because the service's notification could arrive
too late.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

from holdfast._client.inspection import check, grant_of, until_ready
from holdfast._transport.agent.aio import TransportWithAgent
from holdfast._transport.base import Transport
from holdfast._util.arguments import Seconds, reason_of, token_of, ttl_ms_of
from holdfast._util.wait_for_release import wait_until_released
from holdfast.core.agent.client import AgentCore
from holdfast.core.agent.hold import AgentHold
from holdfast.core.backend import BackendHold
from holdfast.core.lock import Hold
from holdfast.core.refusals import grant_refusal, refusal, renewal_refusal
from holdfast.core.spared import Closer
from holdfast.errors import HoldfastError, InvalidArgument, NotHeld, after_a_change
from holdfast_common.protocol.frames import Kind, Options, Reason, Status
from holdfast_common.protocol.names import check_name


async def notify_of_steal(transport: Transport, name: str, token: int, reason: str, agent: AgentCore) -> None:
    """Notify the client's earlier holders, because their notifications may arrive after the grant of ``token``."""
    holds: list[Hold | AgentHold] = [*Hold.find_valid(transport.core, name, 0), *agent.holds_of(name, 0)]
    for hold in holds:
        if hold.token < token:
            hold.lose(Reason.STOLEN, reason)


async def release(transport: Transport, lock_id: str) -> None:
    """Release a lock by its LockID, and wait until its holder has stopped relying on it."""
    parsed_id = await grant_of(transport, lock_id)
    transport.core.check_open()
    own_holds: Sequence[BackendHold] = Hold.find_valid(transport.core, parsed_id.name, parsed_id.token)
    if isinstance(transport, TransportWithAgent):
        own_holds = own_holds or transport.agent.valid_holds(parsed_id.name, parsed_id.token)
    if own_holds:
        waiters = [transport.waiter() for _ in own_holds]
        for hold, waiter in zip(own_holds, waiters, strict=True):
            hold.release_by_token(waiter)
        last_error = None
        for waiter in waiters:
            try:
                await waiter
            except HoldfastError as error:
                last_error = error
        if last_error is not None:
            raise last_error
        return
    left_ms = await _request_on_held_lock(transport, Kind.RELEASE, parsed_id.name, parsed_id.token, None)
    await wait_until_released(
        lambda: check(transport, lock_id, None), left_ms, pause=transport.pause, within=transport.within
    )


async def renew(transport: Transport, lock_id: str, ttl: Seconds) -> float:
    """Extend a lease by its LockID, and return the number of seconds for which the caller may rely on it."""
    ttl_ms = ttl_ms_of(ttl)
    grant = await grant_of(transport, lock_id)
    answer = await transport.renew_grant(grant.name, grant.token, ttl_ms)
    if answer.status != Status.OK:
        raise renewal_refusal(answer.status, answer.detail, grant.name, grant.token)
    return max(answer.until_ms - transport.core.clock(), 0.0) / 1000


async def force_release(
    transport: Transport, name: str, token: int, reason: str, now: bool, agent: AgentCore | None
) -> None:
    """Break a lock. ``agent`` is the back end of the locks that an agent holds for the client."""
    check_name(name)
    token_of(token)
    options = Options(reason=reason_of(reason), now=bool(now))
    _check_allowed(transport, Kind.FORCE, name, options)
    own_holds = Hold.find_valid(transport.core, name, token) if now else []
    for hold in own_holds:
        hold.lose(Reason.FORCED, reason)
    agent_holds = agent.holds_of(name, token) if now and agent is not None else []
    try:
        with (
            after_a_change() if own_holds or agent_holds else nullcontext(),
            agent.losing_before_break(agent_holds, reason) if agent is not None else nullcontext(),
        ):
            await _request_on_held_lock(transport, Kind.FORCE, name, token, options)
    except BaseException:
        # The lock objects already count these holds as lost, so release them even though the request failed.
        for hold in own_holds:
            hold.group.release_grant(hold.name, hold.token, hold.loss)
        raise


async def _request_on_held_lock(
    transport: Transport, kind: Kind, name: str, token: int, options: Options | None
) -> object:
    """Send a request that requires the lock to be held, and return the detail of the response."""
    status, _, detail = await transport.ask(kind, name, token, options)
    if status != Status.OK:
        raise grant_refusal(status, detail, name, token)
    return detail


async def end_session(transport: Transport, session_id: str, reason: str, now: bool, closer: Closer) -> None:
    """End a session in every shard group."""
    try:
        id_bytes = bytes.fromhex(session_id)
    except ValueError:
        id_bytes = b""
    if len(id_bytes) != 16:
        raise InvalidArgument(f"session_id must be 32 hexadecimal digits, got {session_id!r}")
    own_session = transport.core.sessions.get(id_bytes)
    if own_session is not None and not now and own_session.is_in_use(closer):
        own_session = None  # End it as another client would, so that its locks stay held until the work has ended.
    options = Options(session=id_bytes, reason=reason_of(reason), now=bool(now) or own_session is not None)
    _check_allowed(transport, Kind.END, "", options)
    leases = own_session.revoke(reason) if own_session is not None else []
    try:
        with after_a_change() if own_session is not None else nullcontext():
            await _end_everywhere(transport, session_id, options)
    except BaseException:
        # The session already counts as lost here, so keep ending its leases until every group has responded.
        for group, lease in leases:
            group.end_lease(lease, (int(Reason.SESSION_ENDED), reason))
        raise


async def _end_everywhere(transport: Transport, session_id: str, options: Options) -> None:
    await until_ready(transport)
    found = False
    for group in transport.core.known_groups():
        with after_a_change() if found else nullcontext():
            status, _, detail = await transport.ask(Kind.END, "", 0, options, group)
            if status not in (Status.OK, Status.LEASE_ENDED):
                raise refusal(status, detail, "", None)
        found = found or status == Status.OK
    if not found:
        raise NotHeld(f"session {session_id} does not exist")


def _check_allowed(transport: Transport, kind: Kind, name: str, options: Options | None) -> None:
    transport.core.check_open()
    transport.core.check_permission(kind, name, options)
