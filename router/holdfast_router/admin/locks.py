"""Lets administrators list and break the locks, and list and end the sessions, of any tenant. Changes are audited.

A request that is retried with the same id is executed once. Each request registers its own clients with the groups, and
the audit log stores their numbers. A retry uses the same clients, so the group recognizes it as a duplicate, even if
the router that sent the first attempt has crashed.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from typing import Final, TypeVar

from msgspec.structs import replace

from holdfast.protocol.admin.requests import (
    BreakLock,
    ContendedList,
    ContendedLock,
    Done,
    EndSession,
    HolderDetail,
    ListContended,
    ListLocks,
    ListSessions,
    LockDetail,
    LockHistory,
    LockList,
    MarkDetail,
    PastHoldDetail,
    SessionDetail,
    SessionList,
    ShowHistory,
    ShowLock,
    UnmarkLock,
    WaiterDetail,
)
from holdfast.protocol.changes import Note
from holdfast.protocol.errors import (
    HoldfastError,
    InvalidArgument,
    Moved,
    NotFound,
    OutcomeUnknown,
    Rejected,
    Unavailable,
)
from holdfast.protocol.frames import (
    Contention,
    HolderView,
    Kind,
    LockView,
    MarkKind,
    Mode,
    Options,
    PastHold,
    RankedPage,
    Reason,
    SessionPage,
    SessionView,
    Status,
    WaiterView,
)
from holdfast.protocol.limits import LIST_PAGE_MAX, REASON_BYTES_MAX, SESSION_ID_BYTES
from holdfast.protocol.names import check_name
from holdfast.protocol.process_info import unpack_process
from holdfast.protocol.redis_keys import FOREVER, TYPE_NAMES
from holdfast.protocol.tenants import Principal, Tenant
from holdfast.protocol.text.metadata import metadata_fields

from ..admission.limiter import AdminLimiter
from ..conversions import Conversions
from ..meta.client import NO_SLOT, InternalClient, MetadataClient, Place, detail_of, has_left, read_lock
from ._fan_out import call_each
from .ordering import ordered_locks, ordered_sessions

ASK_S: Final = 5.0
FILL_S: Final = 5.0
"""The time after which a page of a list is returned with a cursor, instead of being filled from further groups."""
CONTENDED_S: Final = 2.0
EARLIER_GROUP_S: Final = 1.0
"""The timeout for reading past holds from a group that may have had a name before."""

T = TypeVar("T")


class LockAdmin:
    """Executes administrative requests on locks and sessions.

    ``groups`` returns the numbers of the lock groups in ascending order. ``place(tenant, name)`` returns the group and
    the slot to which a lock name belongs. ``scans`` limits the reads of sorted lists, of which one page can need
    hundreds. It is separate from the limiter of all requests, so that lists cannot delay the revocation of a key.
    """

    def __init__(
        self,
        internal: InternalClient,
        metadata: MetadataClient,
        state_before: StateBefore,
        groups: Callable[[], list[int]],
        place: Place,
        scans: AdminLimiter,
    ) -> None:
        self._scans = scans
        self._conversions = Conversions()
        self._internal = internal
        self._metadata = metadata
        self._state_before = state_before
        self._groups = groups
        self._place = place

    async def locks(self, tenant: Tenant, request: ListLocks, *, charged: bool) -> LockList:
        """Return one page of the tenant's locks. If ``charged`` is true, the scan counts against the tenant's rate
        limit."""

        async def page_of(group: int, options: Options) -> RankedPage:
            if charged and request.order and options.cursor:
                self._scans.charge(tenant.number)
            answers = await self._internal.ask(
                group, tenant.number, Kind.LIST, wait_s=ASK_S, name=request.prefix, options=options, charged=charged
            )
            return detail_of(answers, RankedPage)

        async def read(group: int, options: Options) -> tuple[list[LockDetail], str]:
            page = await page_of(group, options)
            return await self._conversions.each(
                tenant.number, lambda view: _lock(view, tenant), page.locks
            ), page.cursor

        if request.order:
            if charged:
                self._scans.check(tenant.number)
            views, cursor, incomplete = await ordered_locks(
                self._groups(), page_of, request.cursor, _page(request.limit), by_age=request.order == "age"
            )
            return LockList([_lock(view, tenant) for view in views], cursor, incomplete)
        return LockList(*await self._gather(request, read, lambda lock: max(len(lock.holders), 1)))

    async def lock(self, tenant: Tenant, request: ShowLock) -> LockDetail:
        check_name(request.name)
        answers = await read_lock(self._internal, self._place, tenant.number, request.name, Kind.GET, wait_s=ASK_S)
        return _lock(detail_of(answers, LockView), tenant)

    async def history(self, tenant: Tenant, request: ShowHistory, *, charged: bool, has_moves: bool) -> LockHistory:
        """Return a lock with its waiters and past holds.

        Past holds stay in the group that granted them. If slots may have moved, every group is therefore asked, but
        only the name's present group must respond.
        """
        check_name(request.name)
        owner, slot = self._place(tenant.number, request.name)
        read = partial(read_lock, self._internal, self._place, tenant.number, request.name, wait_s=ASK_S)

        async def past_in(group: int) -> list[PastHold]:
            try:
                answers = await self._internal.ask(
                    group, tenant.number, Kind.HISTORY, wait_s=ASK_S if group == owner else EARLIER_GROUP_S, slot=slot,
                    name=request.name, options=Options(limit=request.limit), charged=charged,
                )  # fmt: skip
                return detail_of(answers, list[PastHold])
            except HoldfastError:
                if group == owner:
                    raise
                return []

        # The reads are sent together, so that they normally see the same state of the group.
        lock, waiters, parts = await asyncio.gather(
            read(Kind.GET),
            read(Kind.WAITERS, charged=charged),
            asyncio.gather(*map(past_in, self._groups() if has_moves else [owner])),
        )
        # No hold outlasts a move, and tokens rise across it, so they order the holds of different groups.
        past = heapq.merge(*parts, key=lambda hold: -hold.token)
        return LockHistory(
            tenant.id,
            int(time.time() * 1000),
            _lock(detail_of(lock, LockView), tenant),
            [_waiter(view, tenant) for view in detail_of(waiters, list[WaiterView])],
            [_past(hold, tenant) for hold in islice(past, request.limit)],
        )

    async def contended(self, tenant: Tenant, request: ListContended, *, charged: bool) -> ContendedList:
        """Return the most contended locks of all groups that respond.

        Groups that do not respond are listed instead of failing the request, because it is often made during an
        incident.
        """
        if request.prefix:
            check_name(request.prefix)
        found: list[Contention] = []
        missing: list[int] = []

        async def read(group: int) -> None:
            try:
                answers = await self._internal.ask(
                    group, tenant.number, Kind.CONTENDED, wait_s=CONTENDED_S, name=request.prefix,
                    options=Options(limit=request.limit), charged=charged,
                )  # fmt: skip
                found.extend(detail_of(answers, list[Contention]))
            except HoldfastError:
                missing.append(group)

        await asyncio.gather(*map(read, self._groups()))
        found.sort(key=lambda each: (-each.waited_ms, -each.waits - each.busy, each.lock.name))
        locks = await self._conversions.each(
            tenant.number, lambda each: _contended(each, tenant), found[: request.limit]
        )
        return ContendedList(tenant.id, locks, sorted(missing))

    async def sessions(self, tenant: Tenant, request: ListSessions, *, charged: bool) -> SessionList:
        """Return one page of the tenant's sessions. ``charged`` has the same meaning as in :meth:`locks`."""

        async def page_of(group: int, options: Options) -> SessionPage:
            answers = await self._internal.ask(
                group, tenant.number, Kind.SESSIONS, wait_s=ASK_S, options=options, charged=charged
            )
            return detail_of(answers, SessionPage)

        async def read(group: int, options: Options) -> tuple[list[SessionDetail], str]:
            page = await page_of(group, options)
            return [_session(group, view) for view in page.sessions], page.cursor

        if request.order:
            parts, cursor, missing = await ordered_sessions(
                self._groups(), page_of, request.cursor, _page(request.limit)
            )
            return SessionList([_session(*part) for part in parts], cursor, missing)
        return SessionList(*await self._gather(request, read, lambda session: 1))

    async def _gather(
        self,
        request: ListLocks | ListSessions,
        read: Callable[[int, Options], Awaitable[tuple[list[T], str]]],
        size_of: Callable[[T], int],
    ) -> tuple[list[T], str]:
        """Return one page of results and the cursor of the next page.

        A page is filled from as many groups as possible, because each requested page counts against the rate limit for
        administrative requests.
        """
        found: list[T] = []
        cursor, limit, size = request.cursor, _page(request.limit), 0
        clock = asyncio.get_running_loop().time
        deadline = clock() + FILL_S
        while True:
            group, inner = self._at(cursor)
            try:
                rows, inner = await read(group, Options(cursor=inner, limit=limit - len(found)))
            except HoldfastError:
                if found:
                    return found, cursor  # The request for the next page will report the error.
                raise
            found += rows
            size += sum(map(size_of, rows))
            cursor = self._next(group, inner)
            if inner or not cursor or size >= limit or clock() >= deadline:
                return found, cursor

    async def break_lock(
        self, principal: Principal, address: str, tenant: Tenant, request: BreakLock, number: bytes
    ) -> Done:
        """Take a lock from its holders. ``number`` is the request id, or empty if the request has none.

        Raises:
            NotFound: The lock is not held, or not held under the given token.
        """
        check_name(request.name)
        _check_reason(request.reason)
        detail = {
            "token": str(request.token) if request.token else "", "reason": request.reason,
            "now": "yes" if request.now else "",
        }  # fmt: skip
        note = Note(tenant.number, "lock.break", request.name, detail)
        async with self._audited(principal, address, note, number) as do:
            if await do(Kind.FORCE, Options(reason=request.reason, now=request.now), request.token) == Status.NOT_HELD:
                raise NotFound(f"lock {request.name!r} is not held{' under that token' if request.token else ''}")
        return Done(request.name)

    async def unmark(
        self, principal: Principal, address: str, tenant: Tenant, request: UnmarkLock, number: bytes
    ) -> Done:
        """Remove the marks (gate, window and offer) stored under a lock name. Raise :class:`NotFound` if there are
        none."""
        check_name(request.name)
        _check_reason(request.reason)
        note = Note(tenant.number, "lock.unmark", request.name, {"reason": request.reason})
        async with self._audited(principal, address, note, number) as do:
            if await do(Kind.UNMARK, Options(), 0) != Status.OK:
                raise NotFound(f"lock {request.name!r} has no marks")
        return Done(request.name)

    @asynccontextmanager
    async def _audited(
        self, principal: Principal, address: str, note: Note, number: bytes
    ) -> AsyncIterator[Callable[[Kind, Options, int], Awaitable[int]]]:
        """Record an action on one lock name in the audit log before the block runs, and its outcome afterwards.

        Yields a function that executes the action, given its kind, options and token, and returns its status.
        """
        group, _ = self._place(note.tenant, note.target)
        mine = {group: await self._register(group, note.tenant)}
        note = replace(note, before=await self._state_before.lock(note.tenant, note.target), under=mine)
        under, ended = await self._metadata.note_once(principal, address, note, number)
        try:
            yield partial(self._do_on_name, note, under, is_first=under == mine)
        except HoldfastError as error:
            ended(str(error))
            raise
        except asyncio.CancelledError:
            ended("unknown")
            raise
        ended("done")

    async def _do_on_name(
        self, note: Note, under: dict[int, int], kind: Kind, options: Options, token: int, *, is_first: bool
    ) -> int:
        """Execute an action as the client in ``under``, which the first attempt of the request has registered.

        Only that attempt follows the name to another group. The new group could not recognize a retry as a duplicate.
        """
        tenant, name = note.tenant, note.target
        owner, _ = self._place(tenant, name)
        group = owner if owner in under else min(under)
        client = under[group]
        while True:
            try:
                return await self._do(group, tenant, client, kind, options, name, token)
            except Moved:
                if not is_first:
                    raise OutcomeUnknown(
                        "the name has moved to another group since the first attempt of this request, whose outcome is "
                        "unknown: check the lock, then send a new request"
                    ) from None
            group, _ = self._place(tenant, name)
            client = await self._register(group, tenant)

    async def end_session(
        self, principal: Principal, address: str, tenant: Tenant, request: EndSession, number: bytes
    ) -> Done:
        """End a session in every reachable group.

        Raises:
            NotFound: No group has the session.
            OutcomeUnknown: The session was ended in some groups, but other groups could not be reached.
        """
        options = Options(session=_session_id(request.session), reason=request.reason)
        _check_reason(request.reason)
        mine, trouble = await self._register_everywhere(tenant.number)
        before = await self._state_before.session(tenant.number, options.session)
        detail = {"reason": request.reason}
        note = Note(tenant.number, "session.end", request.session, detail, before=before, under=mine)
        under, ended = await self._metadata.note_once(principal, address, note, number)
        try:
            if not await self._end_everywhere(tenant.number, options, {**mine, **under}, trouble):
                raise NotFound(f"there is no session {request.session}")
        except HoldfastError as error:
            ended(str(error))
            raise
        ended("done")
        return Done(request.session)

    async def _register_everywhere(self, tenant: int) -> tuple[dict[int, int], HoldfastError | None]:
        """Register a client in every group, and return the client numbers by group together with the first error, if
        any.

        The error is raised if no registration succeeded.
        """
        mine, trouble = await call_each(self._groups(), lambda group: self._register(group, tenant))
        if trouble is not None and not mine:
            raise trouble
        return mine, trouble

    async def _end_everywhere(
        self, tenant: int, options: Options, clients: dict[int, int], trouble: HoldfastError | None
    ) -> bool:
        """End the session in each group of ``clients``, and return whether any group had the session.

        If some groups are missing from ``clients``, ``trouble`` is the error that prevented registering a client there.
        """
        statuses, error = await call_each(
            list(clients), lambda group: self._do(group, tenant, clients[group], Kind.END, options)
        )
        known, trouble = Status.OK in statuses.values(), error or trouble
        if trouble is not None and known:
            raise OutcomeUnknown(
                f"the session was ended in some groups and may still exist in others: {trouble}; try again"
            )
        if trouble is not None:
            raise trouble
        return known

    async def _register(self, group: int, tenant: int) -> int:
        """Register a client with the group for a single operation. The registration later expires by itself."""
        registered = await self._internal.ask(group, tenant, Kind.REGISTER, wait_s=ASK_S)
        if registered.statuses != bytes([Status.OK]):
            raise Unavailable(f"group {group} cannot register a client now: status {registered.statuses.hex()}")
        return registered.tokens[0]

    async def _do(
        self,
        group: int,
        tenant: int,
        client: int,
        kind: Kind,
        options: Options,
        name: str = "",
        token: int = 0,
    ) -> int:
        answers = await self._internal.ask(
            group, tenant, kind, wait_s=ASK_S, slot=self._place(tenant, name)[1] if name else NO_SLOT, client=client,
            name=name, token=token, options=options,
            has_moved=lambda: bool(name) and has_left(self._place, tenant, name, group),
        )  # fmt: skip
        status = answers.statuses[0]
        if status == Status.UNREGISTERED:
            raise OutcomeUnknown(
                "the first attempt of this request is too old for its outcome to be known: "
                "check the lock, then send a new request"
            )
        if status == Status.INVALID:
            raise InvalidArgument(str(answers.details.get(0)))
        if status not in (Status.OK, Status.NOT_HELD, Status.LEASE_ENDED):
            raise Rejected(f"group {group} rejected the operation with status {status}")
        return status

    def _at(self, cursor: str) -> tuple[int, str]:
        """Split a list cursor into a group number and the cursor within that group."""
        groups = self._groups()
        if not cursor:
            return groups[0], ""
        number, _, inner = cursor.partition("/")
        for group in groups:
            if str(group) == number:
                return group, inner
        raise InvalidArgument("invalid cursor: pass the cursor that the previous page returned")

    def _next(self, group: int, inner: str) -> str:
        if inner:
            return f"{group}/{inner}"
        later = [number for number in self._groups() if number > group]
        return f"{later[0]}/" if later else ""


def _page(limit: int) -> int:
    if not 1 <= limit <= LIST_PAGE_MAX:
        raise InvalidArgument(f"limit must be between 1 and {LIST_PAGE_MAX}, got {limit}")
    return limit


def _check_reason(reason: str) -> None:
    if len(reason.encode()) > REASON_BYTES_MAX:
        raise InvalidArgument(f"reason must be at most {REASON_BYTES_MAX} bytes, got {len(reason.encode())}")


def _session_id(text: str) -> bytes:
    try:
        number = bytes.fromhex(text)
    except ValueError:
        number = b""
    if len(number) != SESSION_ID_BYTES or len(text) != 2 * SESSION_ID_BYTES:
        raise InvalidArgument(f"session id must be {2 * SESSION_ID_BYTES} hexadecimal digits")
    return number


def _lock(view: LockView, tenant: Tenant) -> LockDetail:
    holders = [_holder(holder, tenant) for holder in view.holders]
    marks = [MarkDetail(MarkKind(mark.kind).name.lower(), mark.value, mark.remaining_ms) for mark in view.marks]
    return LockDetail(view.name, view.capacity, view.waiters, view.held, holders, view.closed_ms, marks)


def _holder(view: HolderView, tenant: Tenant) -> HolderDetail:
    leaving = Reason(view.leaving).name.lower() if view.leaving else ""
    text, encoded = metadata_fields(view.metadata)
    return HolderDetail(
        view.token, Mode(view.mode).name.lower(), view.permits, view.session.hex(), text, view.held_ms,
        view.remaining_ms, leaving, view.why, view.count, view.delegated, view.tree, view.client,
        *_caller(view.caller, tenant), encoded, unpack_process(view.process), TYPE_NAMES.get(view.key_type, ""),
        view.deadline == FOREVER,
    )  # fmt: skip


def _waiter(view: WaiterView, tenant: Tenant) -> WaiterDetail:
    text, encoded = metadata_fields(view.metadata)
    return WaiterDetail(
        Mode(view.mode).name.lower(), view.permits, view.session.hex(), text, view.waited_ms, view.tree,
        view.client, *_caller(view.caller, tenant), encoded, unpack_process(view.process),
    )  # fmt: skip


def _past(hold: PastHold, tenant: Tenant) -> PastHoldDetail:
    return PastHoldDetail(
        hold.token, Mode(hold.mode).name.lower(), hold.waited_ms, hold.held_ms, hold.ago_ms,
        Reason(hold.reason).name.lower(), hold.text, hold.delegated, hold.client, *_caller(hold.caller, tenant),
        *metadata_fields(hold.metadata), unpack_process(hold.process),
    )  # fmt: skip


def _contended(found: Contention, tenant: Tenant) -> ContendedLock:
    view = replace(found.lock, holders=found.lock.holders[:HOLDERS_MAX])
    return ContendedLock(_lock(view, tenant), found.waits, found.waited_ms, found.busy)


def _caller(caller: str, tenant: Tenant) -> tuple[str, str, str]:
    """Parse the string by which a group identifies a caller into the API key's id, the key's name and the address."""
    key, _, address = caller.partition(" ")
    return key, next((each.name for each in tenant.keys if each.id == key), "") if key else "", address


def _session(group: int, view: SessionView) -> SessionDetail:
    return SessionDetail(
        view.session.hex(),
        group,
        view.ttl_ms,
        view.remaining_ms,
        view.held,
        view.waiting,
        *metadata_fields(view.metadata),
        unpack_process(view.process),
    )


STATE_WAIT_S: Final = 1.0
"""The timeout for reading a lock's or session's state for the audit log, before it is changed. The timeout is short
because breaking a lock may be urgent."""
HOLDERS_MAX: Final = 4
"""The maximum number of holders that are listed for one lock. Further holders are only counted."""

State = dict[str, str]


class StateBefore:
    """Reads the state of a lock or session for the audit log, before an administrator breaks or ends it.

    ``groups`` and ``place`` are the same as for :class:`LockAdmin`. The methods do not raise. If a state cannot be
    read, the result contains the reason instead.
    """

    def __init__(self, internal: InternalClient, groups: Callable[[], list[int]], place: Place) -> None:
        self._internal = internal
        self._groups = groups
        self._place = place

    async def lock(self, tenant: int, name: str) -> State:
        try:
            answers = await read_lock(self._internal, self._place, tenant, name, Kind.GET, wait_s=STATE_WAIT_S)
            view = detail_of(answers, LockView)
        except HoldfastError as error:
            return _unseen(error)
        shown = [_holder_text(holder) for holder in view.holders[:HOLDERS_MAX]]
        if view.held > len(shown):
            shown.append(f"{view.held - len(shown)} more")
        marks = {MarkKind(mark.kind).name.lower(): str(mark.value) for mark in view.marks}
        return {"holders": ", ".join(shown) or "none", "waiters": str(view.waiters), **marks}

    async def session(self, tenant: int, session: bytes) -> State:
        """Return how many locks the session holds and waits for across all groups, and its metadata."""
        # List a single session, starting after the id that precedes the requested one.
        after = max(int.from_bytes(session, "big") - 1, 0).to_bytes(SESSION_ID_BYTES, "big")
        options = Options(cursor=after.hex() if any(session) else "", limit=1)
        parts = []
        try:
            for answers in await asyncio.gather(
                *(
                    self._internal.ask(group, tenant, Kind.SESSIONS, wait_s=STATE_WAIT_S, options=options)
                    for group in self._groups()
                )
            ):
                parts += [view for view in detail_of(answers, SessionPage).sessions if view.session == session]
        except HoldfastError as error:
            return _unseen(error)
        if not parts:
            return {"locks": "none", "waiting": "0"}
        held, waiting = (sum(counts) for counts in zip(*((view.held, view.waiting) for view in parts), strict=True))
        return {"locks": str(held), "waiting": str(waiting), "metadata": parts[0].metadata.decode(errors="replace")}


def together(states: Mapping[str, State]) -> State:
    """Merge the states of several targets into one state. Each value is prefixed with the name of its target."""
    if len(states) == 1:
        return next(iter(states.values()))
    fields = dict.fromkeys(field for state in states.values() for field in state)
    return {
        field: "; ".join(f"{target}: {state[field]}" for target, state in states.items() if field in state)
        for field in fields
    }


def _unseen(error: HoldfastError) -> State:
    return {"not seen": str(error)}


def _holder_text(view: HolderView) -> str:
    metadata = view.metadata.decode(errors="replace")
    return f"token {view.token} {Mode(view.mode).name.lower()}{f' ({metadata})' if metadata else ''}"
