"""Operations on sessions: one lease in every group, addressed by the session's id, so that any router serves it.

A session is opened in all groups at once: a group in which it is over means that the session is lost, never that it
had not come there yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from hashlib import blake2b
from typing import Final, TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType

from holdfast._util.arguments import metadata_of
from holdfast.core.batch import NOBODY
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient, reason_of
from holdfast.core.refusals import refusal
from holdfast.errors import HoldfastError, InvalidArgument, OutcomeUnknown, SessionLost, Unavailable, after_a_change
from holdfast.protocol.frames import WITHOUT_ROWS, HoldsView, Kind, Options, Reason, SessionPage, Status, encode
from holdfast.protocol.levels import HARDENED, is_lifted
from holdfast.protocol.limits import INCARNATION_BYTES, SESSION_ID_BYTES, TOKEN_MAX
from holdfast.protocol.permissions import check_permission
from holdfast.protocol.tenants import KeyRole

from .callers import Caller
from .local_link import Answer, ask, gather_page
from .requests import (
    CreateSession,
    Done,
    EndSession,
    HeldLock,
    KeepSession,
    ListSessions,
    LostLock,
    SessionGrant,
    SessionKept,
    SessionList,
    session_state,
)
from .signed_text import CURSOR, SESSION, Cursor, SessionKey, TextSigner

T = TypeVar("T")

OPENING_MS: Final = 5_000
"""Within which every group has to have its part of a session that copies of a request may open: longer than an
election takes, and short, for what a refused one leaves in other groups counts until then."""

_DIGITS_MAX: Final = len(str(TOKEN_MAX))


class SessionOperations:
    def __init__(
        self, core_of: Callable[[int], ClientCore], signer: TextSigner, longest_ttl_ms: Callable[[int], int]
    ) -> None:
        """``longest_ttl_ms``: by tenant, as far as this router has heard."""
        self._core_of = core_of
        self._signer = signer
        self._longest_ttl_ms = longest_ttl_ms

    async def create(self, caller: Caller, asked: CreateSession) -> SessionGrant:
        """Raises ``QuotaExceeded``; ``Unavailable`` when not every group answered: then there is no session."""
        check_permission(caller.principal, KeyRole.LOCKS)
        core = self._core_of(caller.tenant)
        number = caller.request or core.rng.randbytes(SESSION_ID_BYTES)
        options = Options(session=number, metadata=metadata_of(asked.metadata))
        if caller.request:
            key, until_ms = await _open_once(core, options, asked.ttl_ms, self._longest_ttl_ms(caller.tenant))
        else:
            key, until_ms = SessionKey(number, asked.ttl_ms), await self._open(core, options, asked.ttl_ms)
            caller.untold.append(partial(self._take_back, core, number))
        text = self._signer.sign(caller.tenant, SESSION, key)
        return SessionGrant(
            session=text,
            id=number.hex(),
            ttl_ms=asked.ttl_ms,
            expires_in_ms=caller.expires_in_ms(until_ms),
            seen=_seen({group.number: 0 for group in core.all_groups()}),
        )

    async def _open(self, core: ClientCore, options: Options, ttl_ms: int) -> float:
        """Until when it may be believed."""
        try:
            answers = await _everywhere(core, Kind.OPEN, options, ttl_ms)
            _check_opened(answers, Status.OK)
        except BaseException:
            self._take_back(core, options.session)
            raise
        return min(answer.until_ms for answer in answers)

    def _take_back(self, core: ClientCore, number: bytes) -> None:
        """Parts that were opened of a session that nobody will hear of; what cannot be reached runs out by itself."""
        for group in core.all_groups():
            group.writes.call(NOBODY, int(Kind.END), options=Options(session=number, now=True))

    async def keep(self, caller: Caller, asked: KeepSession) -> SessionKept:
        """Raises ``SessionLost`` when its part in any group is over."""
        check_permission(caller.principal, KeyRole.LOCKS)
        known = _changes_of(asked.seen)
        key = self._opened(caller, asked.session)
        core = self._core_of(caller.tenant)
        await check_unsealed(core, key)
        parts = await _keep_parts(core, key, known)
        locks: list[HeldLock] | UnsetType = UNSET
        lost: list[LostLock] = []
        more_lost = False
        has_news = not asked.seen or any(part.changed for part in parts)
        with after_a_change():
            views = await _views(core, key.reference, 0) if has_news else {}
            await check_unsealed(core, key)
        if has_news:
            prefix = caller.principal.prefix
            held = [row for view in views.values() for row in view.held if not row.leaving]
            locks = [HeldLock(name=row.name, token=row.token) for row in held if row.name.startswith(prefix)]
            shown = {number: _lost(view, prefix) for number, view in views.items()}
            lost = [row for rows in shown.values() for row in rows]
            names_all = all(_names_all_lost(view, known.get(number, 0)) for number, view in views.items())
            more_lost = not asked.seen or not names_all
            # What this key may not see is still to be told to somebody else.
            known |= {number: view.change for number, view in views.items() if len(shown[number]) == len(view.lost)}
        return SessionKept(
            session=asked.session,
            id=key.session.hex(),
            ttl_ms=key.ttl_ms,
            # Of what was told before the locks were looked at: what was lost since ends no sooner than that.
            expires_in_ms=caller.expires_in_ms(min(part.until_ms for part in parts)),
            seen=_seen(known),
            locks=locks,
            lost=lost,
            more_lost=more_lost,
        )

    async def end(self, caller: Caller, asked: EndSession) -> Done:
        """Raises ``SessionLost`` when it was over in every group."""
        check_permission(caller.principal, KeyRole.LOCKS)
        session = self._opened(caller, asked.session)
        core = self._core_of(caller.tenant)
        if session.incarnation and not session.is_sealed:
            try:
                views = await _views(core, session.session, WITHOUT_ROWS)
            except SessionLost:
                pass  # in some group; the other parts are still to be ended
            else:
                _check_incarnation(session, views)
        options = Options(session=session.reference, now=True)
        answers = await _everywhere(core, Kind.END, options, 0)
        if all(answer.status != Status.OK for answer in answers):
            raise _why_over(answers[0])
        return Done()

    async def list(self, caller: Caller, asked: ListSessions) -> SessionList:
        check_permission(caller.principal, KeyRole.READ, "")
        tenant = caller.tenant
        start = Cursor("sessions", "", 0, "")
        if asked.cursor:
            start = self._signer.verify(tenant, CURSOR, asked.cursor, Cursor)
        if start.what != "sessions":
            raise InvalidArgument("this cursor belongs to another list")
        views, following = await gather_page(
            self._core_of(tenant), Kind.SESSIONS, start, asked.limit, SessionPage, lambda page: page.sessions
        )
        cursor = self._signer.sign(tenant, CURSOR, following) if following is not None else ""
        # Never the text that stands for one: whoever has that uses and ends the session as its own.
        return SessionList(sessions=[session_state(view, group) for group, view in views], cursor=cursor)

    def _opened(self, caller: Caller, text: str) -> SessionKey:
        return self._signer.verify(caller.tenant, SESSION, text, SessionKey)


async def _open_once(core: ClientCore, options: Options, ttl_ms: int, longest_ms: int) -> tuple[SessionKey, float]:
    """Open the one session that all copies of a request share, and return it with the end of its lease.

    Nothing is taken back: another copy may have told its caller, who holds locks by now. Instead parts are kept for
    their TTL only when all groups have one; what is opened of a session that some group refuses soon expires.
    """
    if ttl_ms > longest_ms:  # to open for a moment is within any quota, and keepalives are shortened silently
        raise refusal(Status.QUOTA_TTL, longest_ms, "", None)
    opened = await _everywhere(core, Kind.OPEN, options, min(ttl_ms, OPENING_MS))
    _check_opened(opened, Status.OK, Status.INVALID)
    try:
        with after_a_change():
            views = await _views(core, options.session, WITHOUT_ROWS)
            can_seal = all(group.level >= HARDENED for group in core.all_groups())
            key = SessionKey(options.session, ttl_ms, _incarnation(views), can_seal)
            kept = await _all_of(_confirm(core, group, key, views[group.number]) for group in core.all_groups())
    except SessionLost:
        if any(map(_is_ok, opened)):
            raise Unavailable("part of the session ended before it was open in all groups: try again") from None
        raise
    return key, min(part.until_ms for part in kept)


async def _confirm(core: ClientCore, group: GroupClient, key: SessionKey, view: HoldsView) -> Kept:
    """Extend the part that ``view`` shows to the session's TTL, and seal it if the group can."""
    if not key.is_sealed or view.opened_by is None:
        return await keep_part(core, group, key, 0)
    client, lease = view.opened_by
    options = Options(session=key.reference)
    return _kept(await ask(core, Kind.SEAL, "", client, options, group=group, ttl_ms=key.ttl_ms, lease=lease))


def _check_opened(answers: list[Answer], *fine: Status) -> None:
    with _after(answers):
        for answer in answers:
            if answer.status not in fine:
                raise refusal(answer.status, answer.detail, "", None)


class Kept(Struct, frozen=True):
    until_ms: float
    changed: bool
    """Whether it holds something else than was known."""


async def keep_part(core: ClientCore, group: GroupClient, key: SessionKey, change: int) -> Kept:
    """Extend a session's part in one group by its TTL. Its owner knows what happened up to ``change``."""
    options = Options(session=key.reference)
    return _kept(await ask(core, Kind.KEEPALIVE, "", change, options, group=group, ttl_ms=key.ttl_ms))


def _kept(answer: Answer) -> Kept:
    if answer.status not in (Status.OK, Status.CHANGED):
        raise _why_over(answer)
    return Kept(answer.until_ms, answer.status == Status.CHANGED)


async def _views(core: ClientCore, session: bytes, token: int) -> dict[int, HoldsView]:
    """Of its parts, by group."""
    return dict(await _all_of(_holds(core, group, session, token) for group in core.all_groups()))


def _incarnation(views: dict[int, HoldsView]) -> bytes:
    """See :attr:`SessionKey.incarnation`."""
    parts = [view.opened_by for view in views.values()]
    return b"" if None in parts else blake2b(encode(parts), digest_size=INCARNATION_BYTES).digest()


async def check_unsealed(core: ClientCore, key: SessionKey) -> None:
    """Raise ``SessionLost`` if a later session has the id of one that was opened below level 5.

    The groups cannot tell the two apart. So call this before an operation, to spare the later session, and after it:
    a part that is still the first one then was the first one when the operation was applied.
    """
    if key.incarnation and not key.is_sealed:
        _check_incarnation(key, await _views(core, key.session, WITHOUT_ROWS))


def _check_incarnation(key: SessionKey, views: dict[int, HoldsView]) -> None:
    if _incarnation(views) not in (key.incarnation, b""):
        raise SessionLost(Reason.EXPIRED, (), "a later copy of its request has opened another one")


async def _holds(core: ClientCore, group: GroupClient, session: bytes, token: int) -> tuple[int, HoldsView]:
    answer = await ask(core, Kind.HOLDS, "", token, Options(session=session), group=group)
    if answer.status != Status.OK:
        raise refusal(answer.status, answer.detail, "", None)
    view = msgspec.convert(answer.detail, HoldsView)
    if view.ended:
        raise SessionLost(Reason(view.ended), (), view.text)
    return group.number, view


def _lost(view: HoldsView, prefix: str) -> list[LostLock]:
    return [
        LostLock(name=name, token=token, reason=Reason(why).name.lower())
        for name, token, why in view.lost
        if name.startswith(prefix)
    ]


def _names_all_lost(view: HoldsView, known: int) -> bool:
    """Tell whether ``view.lost`` has every loss since the change ``known``. Another keepalive, such as that of a
    stream whose responses never arrived, may have acknowledged some."""
    if view.forgotten is not None:
        return view.forgotten <= known <= view.change
    # Below level 5 the list is known to be complete only if it explains every change. At level 1 it has older losses.
    are_recent = all(is_lifted(token) for _, token, _ in view.lost)
    return view.change == known or (are_recent and len(view.lost) == view.change - known)


def _seen(changes: dict[int, int]) -> str:
    return ",".join(f"{group}:{change}" for group, change in sorted(changes.items()))


def _changes_of(seen: str) -> dict[int, int]:
    """Change number by group."""
    pairs = [part.partition(":") for part in seen.split(",")] if seen else []
    for number in (number for group, _, change in pairs for number in (group, change)):
        if not (number.isascii() and number.isdecimal() and len(number) <= _DIGITS_MAX):
            raise InvalidArgument("pass seen exactly as you got it")
    return {int(group): min(int(change), TOKEN_MAX) for group, _, change in pairs}


async def _everywhere(core: ClientCore, kind: Kind, options: Options, ttl_ms: int) -> list[Answer]:
    """The answers of all groups. Raises the first error, once all have ended; of an END that some group carried out,
    :class:`OutcomeUnknown`."""
    groups = core.all_groups()
    ended = await asyncio.gather(
        *(ask(core, kind, options=options, group=group, ttl_ms=ttl_ms) for group in groups), return_exceptions=True
    )
    for error in ended:
        if isinstance(error, HoldfastError) and kind == Kind.END and any(map(_is_ok, ended)):
            raise OutcomeUnknown(f"the session was ended in some groups and may live on in others: {error}; try again")
    with _after(ended):
        return _unless_failed(ended)


async def _all_of(asked: Iterable[Awaitable[T]]) -> list[T]:
    """Their results. Raises the first error, once all have ended."""
    return _unless_failed(await asyncio.gather(*asked, return_exceptions=True))


async def _keep_parts(core: ClientCore, key: SessionKey, known: dict[int, int]) -> list[Kept]:
    groups = core.all_groups()
    ended = await asyncio.gather(
        *(keep_part(core, group, key, known.get(group.number, 0)) for group in groups), return_exceptions=True
    )
    with _after(ended):
        return _unless_failed(ended)


def _after(ended: Iterable[Answer | Kept | BaseException]) -> AbstractContextManager[None]:
    """For an error that comes of what some groups may have carried out."""
    return after_a_change() if any(isinstance(each, Kept) or _is_ok(each) for each in ended) else nullcontext()


def _unless_failed(ended: list[T | BaseException]) -> list[T]:
    found: list[T] = []
    for result in ended:
        if isinstance(result, BaseException):
            raise result
        found.append(result)
    return found


def _is_ok(answer: Answer | Kept | BaseException) -> bool:
    return isinstance(answer, Answer) and answer.status == Status.OK


def _why_over(answer: Answer) -> HoldfastError:
    if answer.status == Status.LEASE_ENDED:
        reason, text = reason_of(answer.detail)
        return SessionLost(reason, (), text)
    return refusal(answer.status, answer.detail, "", None)
