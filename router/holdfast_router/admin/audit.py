"""Serves administrative requests that arrive over the SDK protocol, and audits actions on locks and sessions."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Protocol

from holdfast.protocol.admin.backup import BackupRequest, BackupResult
from holdfast.protocol.admin.requests import LOOKS, AdminCall, AdminResult, ClusterHealth, ClusterLevel, decode_call
from holdfast.protocol.changes import Note
from holdfast.protocol.deadlocks import DeadlockInfo
from holdfast.protocol.errors import Code, HoldfastError, Throttled, Unavailable
from holdfast.protocol.frames import UNREADABLE, Kind, OperationBatch, Status, decode_answers, encode
from holdfast.protocol.messages import META_GROUP, GroupRole, Msg, Refusal, refusal_of
from holdfast.protocol.security.permissions import takes_from_others
from holdfast.protocol.stream import Connection
from holdfast.protocol.tenants import Principal

from ..admission.limiter import AdminLimiter
from ..dispatch.records import Outcome, PendingBatch
from ..meta.client import InternalClient, MetadataClient
from ..meta.directory import Directory
from ..meta.reporter import KeyReporter
from ..meta.shape import Shape
from ..meta.snapshots import Snapshots
from ..peers import Peers
from .backups import BackupAdmin
from .cluster import ClusterAdmin
from .locks import LockAdmin, State, StateBefore, together
from .service import Administration
from .usage import Handovers, UsageAdmin

TASKS_MAX: Final = 1024
"""The limit on concurrent administrative requests and audited batches. Audited batches above it are rejected."""
SHOWN_MAX: Final = 8
"""The maximum number of operations that an audit record lists for one batch. Further operations are only counted."""
NOTE_S: Final = 5.0
"""The timeout for writing the audit record of an immediate steal, in which an HTTP or gRPC caller takes a lock without
waiting for its holder to stop."""
Ended = Callable[[str], object]
BUSY = Refusal(Code.OVERLOADED, f"too many concurrent administrative requests (limit: {TASKS_MAX}): try again", 1000)


class SdkCaller(Protocol):
    """The part of ``sdk.connection.ClientConnection`` that :class:`Auditor` uses."""

    connection: Connection
    principal: Principal | None
    host: str
    changing: int

    def asked(self) -> None: ...

    def answered(self) -> None: ...

    def changed(self) -> None: ...


class Auditor:
    """Handles ADMIN messages, and writes audit records for operations that take locks or sessions from other clients.

    Args:
        directory: The router's copy of the tenants and API keys.
        submit: Queues a batch for a group.
        deliver: Passes the outcome of a batch to its caller.
        deadlocks: Returns the deadlocks of a tenant that involve a name prefix.
        draw: Returns the given number of random bytes.
        upgrade: Raises the cluster to the newest level.
        snapshots: Returns the source of the snapshots for a backup.
        roles: Returns the current leader of each group.
        handovers: Fetches the tenants' hand-over latency histograms from the nodes.
        health: Returns the state of the cluster as the given tenant may see it.
        shape: Returns the source of the descriptions of the cluster's shape.
        peers: The other routers.
    """

    def __init__(
        self,
        directory: Directory,
        *,
        submit: Callable[[int, PendingBatch], None],
        deliver: Callable[[int, Outcome], None],
        deadlocks: Callable[[int, str], list[DeadlockInfo]],
        draw: Callable[[int], bytes],
        upgrade: Callable[[], Awaitable[ClusterLevel]],
        snapshots: Callable[[], Snapshots],
        roles: Callable[[], list[GroupRole]],
        handovers: Handovers,
        health: Callable[[int], Awaitable[ClusterHealth]],
        shape: Callable[[], Shape],
        peers: Peers,
    ) -> None:
        self._directory = directory
        self._deliver = deliver
        self._internal = InternalClient(submit, asyncio.get_running_loop().time)
        self._metadata = MetadataClient(self._internal, directory, draw, roles)
        self.admin_limiter = AdminLimiter(directory.quotas, asyncio.get_running_loop().time)
        self._state_before = StateBefore(self._internal, self._groups, directory.place)
        scans = AdminLimiter(directory.quotas, asyncio.get_running_loop().time)
        lock_admin = LockAdmin(self._internal, self._metadata, self._state_before, self._groups, directory.place, scans)
        self._reporter = KeyReporter(self._internal, directory, draw(8).hex(), roles)
        self.usage = UsageAdmin(self._internal, self._reporter, self._groups, roles, handovers, peers)
        self.administration = Administration(
            directory, self._metadata, lock_admin, self.admin_limiter, upgrade, self.usage, deadlocks, health,
            ClusterAdmin(self._metadata, shape, roles),
        )  # fmt: skip
        self._backups = BackupAdmin(directory, self._metadata, snapshots)
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        self._metadata.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._reporter.close()

    def on_call(self, caller: SdkCaller, request: int, body: bytes) -> None:
        """Start handling an ADMIN message in a background task."""
        caller.asked()
        assert caller.principal is not None, "requests are accepted only after the handshake"
        self._start(self._answer(caller, request, body))

    async def _answer(self, caller: SdkCaller, request: int, body: bytes) -> None:
        assert caller.principal is not None, "requests are accepted only after the handshake"
        changes = False
        try:
            call = decode_call(body)
            if changes := not isinstance(call.request, LOOKS):
                caller.changing += 1
            with self._directory.meters.administration(caller.principal, caller.host):
                result = await self._execute(caller.principal, call, caller.connection.peer)
        except UNREADABLE as error:
            _reply(caller, request, Msg.REFUSED, Refusal(Code.BAD_MESSAGE, f"cannot decode this request: {error}"))
        except HoldfastError as error:
            _reply(caller, request, Msg.REFUSED, refusal_of(error))
        else:
            _reply(caller, request, Msg.ADMIN, result)
        finally:
            if changes:
                caller.changed()

    async def _execute(self, principal: Principal, call: AdminCall, address: str) -> AdminResult | BackupResult:
        if isinstance(call.request, BackupRequest):
            self.admin_limiter.check(principal.tenant)
            return await self._backups.execute(principal, call.request, address)
        return await self.administration.execute(principal, call.request, address, call.id)

    async def note(self, principal: Principal, address: str, action: str, name: str, reason: str) -> Ended:
        """Record an intended action on a lock in the audit log, and return a function that records its outcome.

        If this method raises, the caller must not perform the action.

        Raises:
            Unavailable: The audit log cannot be written.
            Throttled: The tenant has exceeded its rate limit for administrative requests.
        """
        self.admin_limiter.check(principal.tenant)
        try:
            async with asyncio.timeout(NOTE_S):
                before = {} if action == "lock.flush" else await self._state_before.lock(principal.tenant, name)
                note = Note(principal.tenant, action, name, {"reason": reason}, before=before)
                return await self._metadata.note(principal, address, note)
        except (HoldfastError, TimeoutError) as error:
            raise Unavailable(_unnoted(error)) from None

    def carry_noted(
        self, caller: SdkCaller, group: int, batch: PendingBatch, operations: OperationBatch, wait_s: float
    ) -> None:
        """Record the batch's audited operations in the audit log, send the batch, and record its outcome.

        The batch is rejected if the audit log cannot be written.
        """
        assert caller.principal is not None
        if len(self._tasks) >= TASKS_MAX:
            self._deliver(group, Outcome(batch, None, BUSY))
            return
        try:
            self.admin_limiter.check(caller.principal.tenant)
        except Throttled as error:
            self._deliver(group, Outcome(batch, None, refusal_of(error)))
        else:
            self._start(self._noted(group, batch, caller, caller.principal, operations, wait_s))

    async def _noted(
        self,
        group: int,
        batch: PendingBatch,
        caller: SdkCaller,
        principal: Principal,
        operations: OperationBatch,
        wait_s: float,
    ) -> None:
        acts = acts_of(operations)
        action, target = _named(operations, acts)
        detail = {"reason": next((text for at in acts if (text := _reason(operations, at))), "")}
        loop = asyncio.get_running_loop()
        ends = loop.time() + wait_s
        try:
            async with asyncio.timeout(wait_s):
                before = await self._states(principal.tenant, operations, acts)
                note = Note(principal.tenant, action, target, detail, before=before)
                ended = await self._metadata.note(principal, caller.connection.peer, note)
        except (HoldfastError, TimeoutError) as error:
            self._deliver(group, Outcome(batch, None, refusal_of(Unavailable(_unnoted(error)))))
            return
        outcome = await self._internal.carry(group, batch, max(ends - loop.time(), 0.0))
        self._deliver(group, Outcome(batch, outcome.answers, outcome.refusal))
        ended(_ending(outcome, acts))

    async def _states(self, tenant: int, operations: OperationBatch, acts: list[int]) -> State:
        """Read the current state of the locks and sessions that the first ``SHOWN_MAX`` audited operations target."""
        states: dict[str, Coroutine[Any, Any, State]] = {}
        for at in acts[:SHOWN_MAX]:
            target = _target(operations, at)
            if target in states:
                continue
            if operations.kinds[at] == Kind.END:
                states[target] = self._state_before.session(tenant, operations.options[at].session)
            else:
                states[target] = self._state_before.lock(tenant, operations.names[at])
        return together(dict(zip(states, await asyncio.gather(*states.values()), strict=True)))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="control")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _groups(self) -> list[int]:
        record = self._directory.record
        return sorted(group.group for group in record.groups if group.group != META_GROUP) if record is not None else []


def acts_of(operations: OperationBatch) -> list[int]:
    """Return the indexes of the operations that need the admin role because they take locks or sessions from other
    clients."""
    kinds, options = operations.kinds, operations.options
    positions = range(len(kinds)) if Kind.FORCE in kinds or Kind.UNMARK in kinds else options
    return [at for at in positions if 0 <= at < len(kinds) and takes_from_others(kinds[at], options.get(at))]


def _named(operations: OperationBatch, acts: list[int]) -> tuple[str, str]:
    """Return the action and the target for the audit record of a batch."""
    shown = [_target(operations, at) for at in acts[:SHOWN_MAX]]
    more = f" and {len(acts) - SHOWN_MAX} more" if len(acts) > SHOWN_MAX else ""
    kinds = {Kind(operations.kinds[at]) for at in acts}
    words = {Kind.FORCE: "lock.break", Kind.END: "session.end", Kind.ACQUIRE: "lock.steal", Kind.UNMARK: "lock.unmark"}
    return "+".join(sorted(words[kind] for kind in kinds)), ", ".join(shown) + more


def _target(operations: OperationBatch, at: int) -> str:
    options = operations.options.get(at)
    return operations.names[at] or (options.session.hex() if options is not None else "")


def _unnoted(error: Exception) -> str:
    return f"nothing was done: cannot write to the audit log: {str(error) or 'timed out'}"


def _reason(operations: OperationBatch, at: int) -> str:
    options = operations.options.get(at)
    return options.reason if options is not None else ""


def _ending(outcome: Outcome, acts: list[int]) -> str:
    if outcome.answers is None:
        return outcome.refusal.message if outcome.refusal is not None else ""
    statuses = decode_answers(outcome.answers).statuses
    ends = [Status(statuses[at]).name.lower() if at < len(statuses) else "unknown" for at in acts]
    return ", ".join(sorted({"done" if end in ("ok", "queued") else end.replace("_", " ") for end in ends}))


def _reply(caller: SdkCaller, request: int, kind: Msg, body: object) -> None:
    caller.answered()
    caller.connection.send(kind, 0, request, encode(body))
