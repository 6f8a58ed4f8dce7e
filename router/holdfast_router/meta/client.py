"""Requests that the router itself sends to groups: changes of tenants and keys, and entries of the audit log."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final, TypeVar

import msgspec

from holdfast.protocol.changes import CHANGE_ID_BYTES, Action, AuditFilter, AuditPage, Change, Changed, Note
from holdfast.protocol.errors import (
    BadMessage,
    Conflict,
    HoldfastError,
    InvalidArgument,
    OutcomeUnknown,
    Unavailable,
    error_of,
)
from holdfast.protocol.frames import (
    FIRST_READ,
    UNREADABLE,
    Answers,
    Kind,
    OperationBatch,
    Options,
    Stamped,
    Status,
    decode_answers,
    encode,
)
from holdfast.protocol.labels import check_undisputed
from holdfast.protocol.levels import HARDENED
from holdfast.protocol.messages import GroupRole, Msg
from holdfast.protocol.tenants import Principal

from ..dispatch.groups import META_GROUP
from ..dispatch.records import Outcome, PendingBatch
from .directory import Directory

CHANGE_WAIT_S: Final = 10.0
"""How long a change is retried."""
TRY_S: Final = 3.0
PAUSE_S: Final = 0.05
TEXT_MAX: Final = 256
"""Longest text in an entry of the audit log."""

Ended = Callable[[str], None]
"""Writes to the audit log how an action ended."""

log = logging.getLogger("holdfast.router")


class MetadataClient:
    """``draw`` makes random bytes. ``roles`` returns the leaders of the groups, with their levels."""

    def __init__(
        self,
        internal: InternalClient,
        directory: Directory,
        draw: Callable[[int], bytes],
        roles: Callable[[], list[GroupRole]] = list,
    ) -> None:
        self._roles = roles
        self._internal = internal
        self._directory = directory
        self._draw = draw
        self._ending: set[asyncio.Task[None]] = set()

    async def make(
        self, principal: Principal, address: str, action: Action, *, number: bytes = b"", expected: int = 0
    ) -> Changed:
        """Make a change exactly once, however often it has to be sent. It is in force on this router on return.

        ``number``: the id of the change, random when empty. Raises what the meta group answers, :class:`Unavailable`
        when the change was certainly not made, and :class:`OutcomeUnknown`.
        """
        number = number or self._draw(CHANGE_ID_BYTES)
        change = Change(number, principal.key, address, int(time.time() * 1000), action, expected)
        changed = await self._send(change)
        if changed.code:
            raise error_of(changed.code, changed.message)
        await self._directory.reached(changed.version, TRY_S)
        return changed

    async def _send(self, change: Change) -> Changed:
        options = Options(change=encode(change))
        loop = asyncio.get_running_loop()
        ends = loop.time() + CHANGE_WAIT_S
        unknown: OutcomeUnknown | None = None
        while True:
            wait_s = min(max(ends - loop.time(), PAUSE_S), TRY_S)
            try:
                self._check_labels(change.action)
                answers = await self._internal.ask(META_GROUP, 0, Kind.CHANGE, wait_s=wait_s, options=options)
                return _changed_of(answers)
            except (OutcomeUnknown, Unavailable) as error:
                if isinstance(error, OutcomeUnknown):
                    unknown = error
                if loop.time() + PAUSE_S >= ends:
                    raise unknown or error from None
            await asyncio.sleep(PAUSE_S)

    def _check_labels(self, action: Action) -> None:
        """Refuse labels that the meta group cannot apply alike on every replica at its present level."""
        level = next((role.level for role in self._roles() if role.group == META_GROUP), None)
        if level is not None and level >= HARDENED:
            return
        try:
            check_undisputed(action)
        except InvalidArgument:
            if level is None:
                raise Unavailable("the meta group has no leader: try again") from None
            raise

    async def note(self, principal: Principal, address: str, note: Note) -> Ended:
        """Write to the audit log what is about to be done. Returns a function that writes how it ended.

        When this raises, the audit log was not written and the action must not be done.
        """
        _, ended = await self.note_once(principal, address, note)
        return ended

    async def note_once(
        self, principal: Principal, address: str, note: Note, number: bytes = b""
    ) -> tuple[dict[int, int], Ended]:
        """As :meth:`note`, for requests that may be repeated under the same ``number``. Also returns the clients, by
        group, under which the first copy was carried out.

        Raises :class:`Conflict` when another request has the number.
        """
        note = msgspec.structs.replace(note, detail=_short(note.detail), before=_short(note.before))
        try:
            changed = await self.make(principal, address, note, number=number)
        except OutcomeUnknown:
            if number:  # an earlier copy of the request may have been carried out
                raise
            raise Unavailable("the meta group did not answer in time: try again") from None
        if changed.tenant != note.tenant or bool(changed.under) != bool(note.under):
            raise Conflict("this request id was used for something else: use a new one")

        def ended(outcome: str) -> None:
            after = msgspec.structs.replace(note, before={}, outcome=outcome[:TEXT_MAX])
            task = asyncio.get_running_loop().create_task(self._note_end(principal, address, after, number))
            self._ending.add(task)
            task.add_done_callback(self._ending.discard)

        return changed.under, ended

    async def _note_end(self, principal: Principal, address: str, note: Note, number: bytes) -> None:
        if number:
            # Each copy of a request ends it. The log says so once.
            number = blake2b(number, digest_size=CHANGE_ID_BYTES, person=b"outcome").digest()
        try:
            await self.make(principal, address, note, number=number)
        except HoldfastError as error:
            # The audit log still says that it was begun.
            log.error(
                "could not write to the audit log how an administrator's action ended",
                extra={"note": note, "why": str(error)},
            )

    def close(self) -> None:
        for task in self._ending:
            task.cancel()

    async def page(self, tenant: int, below: int, limit: int, wanted: AuditFilter) -> AuditPage:
        """A page of the audit log, as ``tenant`` may see it."""
        options = Options(limit=limit, change=encode(wanted))
        answers = await self._internal.ask(
            META_GROUP, 0, Kind.AUDIT, wait_s=TRY_S, lease=tenant, token=below, options=options
        )
        if answers.statuses != bytes([Status.OK]):
            raise BadMessage("the meta group runs an older release and cannot read the audit log: upgrade its nodes")
        return msgspec.convert(answers.details[0], AuditPage)


def _short(said: dict[str, str]) -> dict[str, str]:
    return {name: text[:TEXT_MAX] for name, text in said.items() if text}


def _changed_of(answers: Answers) -> Changed:
    try:
        return msgspec.convert(answers.details[0], Changed)
    except (KeyError, msgspec.ValidationError) as error:
        raise BadMessage(f"cannot read the meta group's answer: {error!r}") from None


NO_SLOT = 0xFFFF
AGAIN_S: Final = 0.02
"""Pause before an operation is sent again that its group could not answer yet."""
_MOVED: Final = bytes([Status.MOVED])

T = TypeVar("T")


class InternalCall:
    """The caller of a batch whose answer the router waits for itself."""

    __slots__ = ("_answer",)

    def __init__(self) -> None:
        self._answer: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

    def settle(self, outcome: Outcome) -> None:
        if not self._answer.done():
            self._answer.set_result(outcome)

    async def outcome(self) -> Outcome:
        return await self._answer


class InternalClient:
    """``submit`` queues a batch for a group. Every batch is answered by its deadline."""

    def __init__(self, submit: Callable[[int, PendingBatch], None], clock: Callable[[], float]) -> None:
        self._submit = submit
        self._clock = clock

    async def carry(self, group: int, batch: PendingBatch, wait_s: float) -> Outcome:
        """Send a batch and wait for its answer, ``wait_s`` at most."""
        call, now = InternalCall(), self._clock()
        self._submit(group, msgspec.structs.replace(batch, caller=call, arrived=now, deadline=now + wait_s))
        return await call.outcome()

    async def ask(
        self,
        group: int,
        tenant: int,
        kind: Kind,
        *,
        wait_s: float,
        slot: int = NO_SLOT,
        client: int = 0,
        name: str = "",
        lease: int = 0,
        token: int = 0,
        options: Options | None = None,
        charged: bool = False,
    ) -> Answers:
        """Send one operation, the first of ``client``. ``charged``: the tenant pays for rows that it looks at. Raises
        when it is refused."""
        until, seq = self._clock() + wait_s, 0
        while True:
            seq += 1
            batch = OperationBatch(
                client, 1 if client else 0, bytes([kind]), [seq if client else 0], [name], [lease], [token], [0], [0],
                {0: options} if options else {},
            )  # fmt: skip
            answers = await self._ask(group, tenant, slot, batch, until - self._clock(), charged=charged)
            # A delegated hold is settled first. Whoever repeats the request counts on as this did.
            if answers.statuses != _MOVED or self._clock() + AGAIN_S >= until:
                return answers
            await asyncio.sleep(AGAIN_S)

    async def ask_each(self, group: int, kind: Kind, tokens: list[int], *, lease: int, wait_s: float) -> Answers:
        """Send a read of the service itself, once for each token."""
        count = len(tokens)
        none = [0] * count
        batch = OperationBatch(0, 0, bytes([kind]) * count, none, [""] * count, [lease] * count, tokens, none, none, {})
        return await self._ask(group, 0, NO_SLOT, batch, wait_s, charged=False)

    async def _ask(
        self, group: int, tenant: int, slot: int, operations: OperationBatch, wait_s: float, *, charged: bool
    ) -> Answers:
        kind = operations.kinds[0]
        body = encode(Stamped(tenant, slot.to_bytes(2, "little") * len(operations.kinds), operations))
        message = Msg.READ if kind >= FIRST_READ else Msg.OPS
        # They are few and small, and must not wait behind a tenant's load.
        looks = operations.kinds if charged else b""
        batch = PendingBatch(None, 0, message, body, 0.0, operations.client, tenant=tenant, priority=True, looks=looks)
        return answers_of(await self.carry(group, batch, wait_s))


def answers_of(outcome: Outcome) -> Answers:
    """Raises the refusal."""
    if outcome.answers is None:
        assert outcome.refusal is not None, "a batch ends with answers or with a refusal"
        raise outcome.refusal.error()
    try:
        return decode_answers(outcome.answers)
    except UNREADABLE as error:
        raise BadMessage(f"cannot read the answers: {error}") from None


def detail_of(answers: Answers, kind: type[T]) -> T:
    """The answer to a read. Raises when it was refused."""
    status = answers.statuses[0] if answers.statuses else -1
    detail: Any = answers.details.get(0)
    if status == Status.INVALID:
        raise InvalidArgument(str(detail))
    if status == Status.MOVED:
        raise Unavailable("an agent has this lock and has not said yet who uses it: try again")
    if status == Status.AGAIN:
        raise Unavailable("the group was too busy for this read: try again")
    try:
        return msgspec.convert(detail, kind)
    except msgspec.ValidationError as error:
        raise BadMessage(f"cannot read the answer to a read: {error}") from None
