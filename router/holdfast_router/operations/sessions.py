"""Operations on sessions. A session has one lease, called a part, in every group. Parts are addressed by the session
id, so any router can serve any session.

A session is opened in all groups at once. A missing part therefore always means that the session is lost, and never
that the session has yet to reach that group.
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
"""The initial TTL of a session that is opened with a request id. The session must be opened in all groups within this
time.

The TTL is longer than a leader election. It is kept short because a session that one group rejects still counts against
the quota in the other groups until it expires.
"""

_DIGITS_MAX: Final = len(str(TOKEN_MAX))


class SessionOperations:
    def __init__(
        self, core_of: Callable[[int], ClientCore], signer: TextSigner, longest_ttl_ms: Callable[[int], int]
    ) -> None:
        """Create the operations. ``longest_ttl_ms`` returns a tenant's maximum TTL, as last known to this router."""
        self._core_of = core_of
        self._signer = signer
        self._longest_ttl_ms = longest_ttl_ms

    async def create(self, caller: Caller, asked: CreateSession) -> SessionGrant:
        """Create a session in all groups.

        Raises ``QuotaExceeded``, or ``Unavailable`` if a group did not respond. In both cases no session is created.
        """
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
        """Open the session in all groups, and return the earliest lease deadline."""
        try:
            answers = await _everywhere(core, Kind.OPEN, options, ttl_ms)
            _check_opened(answers, Status.OK)
        except BaseException:
            self._take_back(core, options.session)
            raise
        return min(answer.until_ms for answer in answers)

    def _take_back(self, core: ClientCore, number: bytes) -> None:
        """End a session that the caller will never receive, in every reachable group. In the other groups it is left to
        expire."""
        for group in core.all_groups():
            group.writes.call(NOBODY, int(Kind.END), options=Options(session=number, now=True))

    async def keep(self, caller: Caller, asked: KeepSession) -> SessionKept:
        """Extend a session and report its held and lost locks. Raises ``SessionLost`` if it has ended in any group."""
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
            # Do not acknowledge losses that this API key may not see, because they must still be reported to another
            # key.
            known |= {number: view.change for number, view in views.items() if len(shown[number]) == len(view.lost)}
        return SessionKept(
            session=asked.session,
            id=key.session.hex(),
            ttl_ms=key.ttl_ms,
            # Use the deadlines from before the locks were listed. A lock lost since then cannot pass on any earlier.
            expires_in_ms=caller.expires_in_ms(min(part.until_ms for part in parts)),
            seen=_seen(known),
            locks=locks,
            lost=lost,
            more_lost=more_lost,
        )

    async def end(self, caller: Caller, asked: EndSession) -> Done:
        """End a session in all groups. Raises ``SessionLost`` if it had already ended in every group."""
        check_permission(caller.principal, KeyRole.LOCKS)
        session = self._opened(caller, asked.session)
        core = self._core_of(caller.tenant)
        if session.incarnation and not session.is_sealed:
            try:
                views = await _views(core, session.session, WITHOUT_ROWS)
            except SessionLost:
                pass  # The session has ended in one group, but its other parts must still be ended.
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
            raise InvalidArgument("this cursor belongs to a different listing")
        views, following = await gather_page(
            self._core_of(tenant), Kind.SESSIONS, start, asked.limit, SessionPage, lambda page: page.sessions
        )
        cursor = self._signer.sign(tenant, CURSOR, following) if following is not None else ""
        # List only ids. A session handle would let the reader use and end the session.
        return SessionList(sessions=[session_state(view, group) for group, view in views], cursor=cursor)

    def _opened(self, caller: Caller, text: str) -> SessionKey:
        return self._signer.verify(caller.tenant, SESSION, text, SessionKey)


async def _open_once(core: ClientCore, options: Options, ttl_ms: int, longest_ms: int) -> tuple[SessionKey, float]:
    """Open the single session that all attempts of a request share, and return its key and lease deadline.

    A failure is not rolled back, because the caller of another attempt may already hold locks in the session. Instead,
    the session starts with a short TTL and gets its full TTL only once it is open in every group. If one group rejects
    the session, it soon expires in the others.
    """
    # Check the quota here: the short initial TTL always passes it, and keepalives are shortened silently.
    if ttl_ms > longest_ms:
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
    """Extend the session to its full TTL in the group that ``view`` came from. If the group supports SEAL, also store
    the session's incarnation there."""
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
    """True if the session's locks in this group have changed since the change number that the caller sent."""


async def keep_part(core: ClientCore, group: GroupClient, key: SessionKey, change: int) -> Kept:
    """Extend a session by its TTL in one group. ``change`` is the last change number that the session's owner has
    seen."""
    options = Options(session=key.reference)
    return _kept(await ask(core, Kind.KEEPALIVE, "", change, options, group=group, ttl_ms=key.ttl_ms))


def _kept(answer: Answer) -> Kept:
    if answer.status not in (Status.OK, Status.CHANGED):
        raise _why_over(answer)
    return Kept(answer.until_ms, answer.status == Status.CHANGED)


async def _views(core: ClientCore, session: bytes, token: int) -> dict[int, HoldsView]:
    """Return the session's state in each group, by group number."""
    return dict(await _all_of(_holds(core, group, session, token) for group in core.all_groups()))


def _incarnation(views: dict[int, HoldsView]) -> bytes:
    """Compute :attr:`SessionKey.incarnation` from the session's state in all groups."""
    parts = [view.opened_by for view in views.values()]
    return b"" if None in parts else blake2b(encode(parts), digest_size=INCARNATION_BYTES).digest()


async def check_unsealed(core: ClientCore, key: SessionKey) -> None:
    """Raise ``SessionLost`` if this session was opened below level 5 and a later session has taken over its id.

    The groups cannot tell the two sessions apart. Call this before an operation, to protect the later session. Call it
    again afterwards: if the id still belongs to the original session, it also did when the operation was applied.
    """
    if key.incarnation and not key.is_sealed:
        _check_incarnation(key, await _views(core, key.session, WITHOUT_ROWS))


def _check_incarnation(key: SessionKey, views: dict[int, HoldsView]) -> None:
    if _incarnation(views) not in (key.incarnation, b""):
        raise SessionLost(Reason.EXPIRED, (), "a retry of the request that created it has opened a new session")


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
    """Return whether ``view.lost`` lists every lock that the session has lost since the change number ``known``.

    Another keepalive may have acknowledged some losses, for example one from a stream whose responses never arrived.
    """
    if view.forgotten is not None:
        return view.forgotten <= known <= view.change
    # Below level 5, the list is known to be complete only if it accounts for every change. At level 1 it also contains
    # older losses.
    are_recent = all(is_lifted(token) for _, token, _ in view.lost)
    return view.change == known or (are_recent and len(view.lost) == view.change - known)


def _seen(changes: dict[int, int]) -> str:
    return ",".join(f"{group}:{change}" for group, change in sorted(changes.items()))


def _changes_of(seen: str) -> dict[int, int]:
    """Parse a ``seen`` value into the change number for each group."""
    pairs = [part.partition(":") for part in seen.split(",")] if seen else []
    for number in (number for group, _, change in pairs for number in (group, change)):
        if not (number.isascii() and number.isdecimal() and len(number) <= _DIGITS_MAX):
            raise InvalidArgument("seen is malformed: pass it exactly as you got it")
    return {int(group): min(int(change), TOKEN_MAX) for group, _, change in pairs}


async def _everywhere(core: ClientCore, kind: Kind, options: Options, ttl_ms: int) -> list[Answer]:
    """Send an operation to all groups and return their responses.

    If any call fails, the first error is raised after all calls have finished. If an END succeeded in only some groups,
    :class:`OutcomeUnknown` is raised.
    """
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
    """Await all calls and return their results. If any call fails, raise the first error after all have finished."""
    return _unless_failed(await asyncio.gather(*asked, return_exceptions=True))


async def _keep_parts(core: ClientCore, key: SessionKey, known: dict[int, int]) -> list[Kept]:
    groups = core.all_groups()
    ended = await asyncio.gather(
        *(keep_part(core, group, key, known.get(group.number, 0)) for group in groups), return_exceptions=True
    )
    with _after(ended):
        return _unless_failed(ended)


def _after(ended: Iterable[Answer | Kept | BaseException]) -> AbstractContextManager[None]:
    """Return a context manager that marks errors as not definite (the request may have had an effect) if any group has
    already applied the operation."""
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
