"""Operations on sessions. A session has one lease, called a part, in each group. Parts are addressed by the session
id, so any router can serve any session. :mod:`.session_parts` has the rules for a group that is down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from holdfast._util.arguments import metadata_of
from holdfast.core.batch import NOBODY
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient
from holdfast.core.refusals import refusal
from holdfast.errors import HoldfastError, InvalidArgument, OutcomeUnknown, SessionLost, Unavailable, after_a_change
from holdfast.protocol.frames import WITHOUT_ROWS, HoldsView, Kind, Options, Reason, SessionPage, Status, encode
from holdfast.protocol.levels import HARDENED, is_lifted
from holdfast.protocol.limits import INCARNATION_BYTES, SESSION_ID_BYTES, TOKEN_MAX
from holdfast.protocol.messages import META_GROUP
from holdfast.protocol.security.permissions import check_permission
from holdfast.protocol.session_notes import Note, PartView
from holdfast.protocol.tenants import KeyRole, Quotas

from .callers import Caller
from .local_link import Answer, Leaders, ask, gather_page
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
from .session_parts import OPENING_MS, Parts, Responses, Survey, ended, serving_groups, why_over
from .signed_text import CURSOR, SESSION, Cursor, SessionKey, TextSigner, last_group_in, sealed_incarnation

_DIGITS_MAX: Final = len(str(TOKEN_MAX))


class SessionOperations:
    def __init__(
        self,
        core_of: Callable[[int], ClientCore],
        signer: TextSigner,
        quotas_of: Callable[[int], Quotas],
        leaders: Leaders = dict,
        formed_groups: int = 0,
    ) -> None:
        """Create the operations. ``quotas_of`` returns a tenant's quotas, as last known to this router."""
        self._core_of = core_of
        self._signer = signer
        self._quotas_of = quotas_of
        self._leaders = leaders
        self._formed_groups = formed_groups

    async def create(self, caller: Caller, asked: CreateSession) -> SessionGrant:
        """Create a session in all serving groups, or from level 5 on in all of them but one.

        Raises ``QuotaExceeded``, or ``Unavailable`` if too few groups responded. In both cases no session is created.
        """
        check_permission(caller.principal, KeyRole.LOCKS)
        core = self._core_of(caller.tenant)
        number = caller.request or core.rng.randbytes(SESSION_ID_BYTES)
        parts = Parts(core, SessionKey(number, asked.ttl_ms), self._leaders, self._formed_groups)
        groups = serving_groups(core)
        metadata = metadata_of(asked.metadata)
        if caller.request:
            # Check the quota here: the short initial TTL always passes it, and keepalives are shortened silently.
            if asked.ttl_ms > (longest_ms := self._quotas_of(caller.tenant).ttl_ms):
                raise refusal(Status.QUOTA_TTL, longest_ms, "", None)
            until_ms = await _open(parts, groups, metadata, caller.process, is_shared=True)
        else:
            try:
                until_ms = await _open(parts, groups, metadata, caller.process, is_shared=False)
            except BaseException:
                _take_back(core, groups, number)
                raise
            caller.untold.append(partial(_take_back, core, groups, number))
        return SessionGrant(
            session=self._signer.sign(caller.tenant, SESSION, parts.key),
            id=number.hex(),
            ttl_ms=asked.ttl_ms,
            expires_in_ms=caller.expires_in_ms(until_ms),
            seen=_seen(dict.fromkeys(groups, 0)),
        )

    async def keep(self, caller: Caller, asked: KeepSession) -> SessionKept:
        """Extend a session in every reachable group, and report its held and lost locks.

        Raises ``SessionLost`` if the session has ended. Unless ``allow_partial`` is set, raises ``Unavailable`` if the
        session may hold a lock in a group that did not respond.
        """
        check_permission(caller.principal, KeyRole.LOCKS)
        known = _changes_of(asked.seen)
        parts = self._parts(caller, asked.session)
        key = parts.key
        await check_unsealed(parts)
        kept, listed = await _keep_parts(parts, asked, known)
        is_whole = not (kept.silent or kept.missing)
        locks: list[HeldLock] | UnsetType = UNSET
        lost: list[LostLock] = []
        more_lost = False
        has_news = _has_news(asked, kept)
        with after_a_change():
            views = await _views(parts, kept.answers, 0, listed) if has_news else {}
            await check_unsealed(parts)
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
        # Use the deadlines from before the locks were listed. A lock lost since then cannot pass on any earlier.
        until_ms = min(answer.until_ms for answer in kept.answers.values())
        return SessionKept(
            session=asked.session,
            id=key.session.hex(),
            ttl_ms=key.ttl_ms,
            expires_in_ms=caller.expires_in_ms(until_ms),
            seen=_seen(known),
            locks=locks,
            lost=lost,
            more_lost=more_lost,
            partial=asked.allow_partial and not is_whole,
        )

    async def end(self, caller: Caller, asked: EndSession) -> Done:
        """End a session in every reachable group.

        Raises ``SessionLost`` if it had already ended, and ``OutcomeUnknown`` if it may still hold a lock in a group
        that did not respond.
        """
        check_permission(caller.principal, KeyRole.LOCKS)
        parts = self._parts(caller, asked.session)
        core, key = parts.core, parts.key
        survey: Survey | None = None
        reads_notes = key.has_notes or parts.may_have_grown
        with suppress(SessionLost):  # The session has ended in one group, but its other parts must still be ended.
            survey = await parts.survey() if reads_notes else None
        if key.incarnation and not key.is_sealed:
            try:
                views = await _first_views(parts)
            except SessionLost:
                pass
            else:
                _check_incarnation(key, views)
        empty: set[int] = set()
        if survey is not None and len(survey.silent) == 1 and not survey.missing:
            empty = {number for number in survey.silent if not survey.may_hold(number, None)}
        done = await parts.everywhere(
            lambda group: ask(core, Kind.END, options=_ending(parts.reference(group.number)), group=group),
            insist=not empty,
        )
        errors = [error for number, error in done.silent.items() if number not in empty]
        if not any(answer.status == Status.OK for answer in done.answers.values()):
            done.check()
            if done.silent and not (reads_notes and survey is None):
                raise next(iter(done.silent.values()))
            raise ended()
        if errors:
            raise OutcomeUnknown(
                f"the session was ended in some groups, and its locks in the others stay until it expires: {errors[0]}"
            )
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
            self._core_of(tenant),
            Kind.SESSIONS,
            start,
            asked.limit,
            SessionPage,
            lambda page: page.sessions,
            self._leaders,
        )
        cursor = self._signer.sign(tenant, CURSOR, following) if following is not None else ""
        # List only ids. A session handle would let the reader use and end the session.
        return SessionList(sessions=[session_state(view, group) for group, view in views], cursor=cursor)

    def _parts(self, caller: Caller, text: str) -> Parts:
        key = self._signer.verify(caller.tenant, SESSION, text, SessionKey)
        return Parts(self._core_of(caller.tenant), key, self._leaders, self._formed_groups)


def _ending(session: bytes) -> Options:
    return Options(session=session, now=True)


def _take_back(core: ClientCore, groups: range, number: bytes) -> None:
    """End a session that the caller will never receive, in every reachable group. In the other groups it is left to
    expire."""
    for group in groups:
        core.group(group).writes.call(NOBODY, int(Kind.END), options=_ending(number))


async def _open(parts: Parts, groups: range, metadata: bytes, process: bytes, *, is_shared: bool) -> float:
    """Open a session, complete ``parts.key``, and return the lease deadline.

    ``is_shared`` means that all attempts of the request open the same session. A failure is then not rolled back,
    because the caller of another attempt may already hold locks in the session. Instead, the session starts with a
    short TTL. If one group rejects the session, it soon expires in the others.
    """
    ttl_ms = min(parts.key.ttl_ms, OPENING_MS) if is_shared else parts.key.ttl_ms
    opened = await parts.each(lambda group: parts.open(group, metadata, process, ttl_ms), groups)
    can_seal = _can_seal(parts, groups, opened)
    with opened.as_change():
        if opened.answers and len(opened.silent) > (1 if can_seal else 0):
            again = await parts.each(
                lambda group: parts.open(group, metadata, process, ttl_ms), opened.silent, insist=True
            )
            opened.answers |= again.answers
            opened.silent = again.silent
            can_seal = _can_seal(parts, groups, opened)
        opened.check(Status.OK, Status.INVALID)  # INVALID means that an earlier attempt has opened the part.
        if not opened.answers or len(opened.silent) > (1 if can_seal else 0):
            opened.require(opened.silent)
    try:
        with after_a_change():
            if can_seal:
                kept = await _seal(parts, groups[-1], opened, is_shared=is_shared)
            else:
                if is_shared:
                    incarnation = _incarnation(await _first_views(parts))
                    parts.key = replace(parts.key, incarnation=incarnation)
                kept = _whole(await parts.each(parts.keep, groups, insist=True))
    except SessionLost:
        if any(answer.status == Status.OK for answer in opened.answers.values()):
            raise Unavailable("part of the session ended before it was open in all groups: try again") from None
        raise
    return min(answer.until_ms for answer in kept.answers.values())


def _can_seal(parts: Parts, groups: range, opened: Responses) -> bool:
    """Return whether the parts are at level 5. They must be if the groups have changed, even before they say so."""
    return len(groups) != parts.formed_groups or all(parts.core.group(at).level >= HARDENED for at in opened.answers)


async def _seal(parts: Parts, last_group: int, opened: Responses, *, is_shared: bool) -> Responses:
    """Store the session's incarnation in the parts that were opened, and extend them to the full TTL."""
    views = await _opened_parts(parts, opened)
    incarnation = _incarnation(views) if is_shared else b""
    if is_shared or last_group <= 2:
        incarnation = sealed_incarnation(incarnation, last_group, min(views) if last_group <= 2 else 0)
    earlier = next((view.incarnation for view in views.values() if view.incarnation), incarnation)
    if earlier != incarnation:
        # The cluster may have had other groups during that attempt. All handles must agree on the first groups.
        known, last_group = max(last_group, parts.highest_known_group), last_group_in(earlier)
        if not 0 < last_group <= known:
            raise Unavailable("an earlier attempt opened the session in groups unknown to this router: try again")
    parts.key = SessionKey(
        parts.key.session, parts.key.ttl_ms, earlier, True, last_group, max(opened.silent, default=0)
    )
    if earlier != incarnation:
        # An earlier attempt created the session with other parts. The new parts must not replace any that have ended.
        kept, _ = await _keep_parts(parts, KeepSession(session=""), {})
        parts.key = replace(parts.key, absent_group=max((*kept.silent, *kept.missing), default=0))
        return kept
    notes = dict.fromkeys(opened.silent, Note(is_excused=True))
    return _whole(await parts.each(lambda group: parts.seal(group, views[group.number], notes), views, insist=True))


async def _opened_parts(parts: Parts, opened: Responses) -> dict[int, PartView]:
    """Return the opener and incarnation of each part. They need no read if this attempt has opened all of them."""
    answers = {parts.core.group(number): answer for number, answer in sorted(opened.answers.items())}
    if all(answer.status == Status.OK and group.level >= HARDENED for group, answer in answers.items()):
        return {
            group.number: PartView(0, False, (group.writes.client, answer.seq), b"", b"", b"", False)
            for group, answer in answers.items()
        }
    read = _whole(await parts.each(parts.read_any, opened.answers, insist=True))
    return {number: msgspec.convert(answer.detail, PartView) for number, answer in sorted(read.answers.items())}


def _whole(responses: Responses) -> Responses:
    """Return the responses if every group has responded and has the part, and raise an error otherwise."""
    responses.check(Status.OK, Status.CHANGED)
    if responses.missing:
        raise ended()
    responses.require(responses.silent)
    return responses


async def _keep_parts(parts: Parts, asked: KeepSession, known: Mapping[int, int]) -> tuple[Responses, Responses]:
    """Extend the reachable parts, and update their notes. Raise an error unless the caller can do without the rest.

    Return the responses to the keepalives and, if they had news, the lists of locks that were read after them.
    """
    seen = known if asked.seen else None
    respond_at = asyncio.get_running_loop().time() + parts.patience_s

    async def attempt(*, insist: bool) -> tuple[Responses, Responses, Survey | None, list[int]]:
        kept = await parts.keep_all(known, insist=insist)
        with kept.as_change():
            if _has_news(asked, kept):
                listing = parts.each(partial(_list_locks, parts, 0), list(kept.answers))
                survey, listed = await asyncio.gather(_survey_if_needed(parts, kept), listing)
            else:
                survey, listed = await _survey_if_needed(parts, kept), Responses()
            return kept, listed, survey, [] if asked.allow_partial else _needed(kept, survey, seen)

    kept, listed, survey, needed = await attempt(insist=False)
    if needed or await _reopen(parts, survey, seen, respond_at):
        with kept.as_change():
            kept, listed, survey, needed = await attempt(insist=bool(needed))
    with kept.as_change():
        kept.require(needed)
    if survey is not None and (news := survey.news()):
        await _run_upkeep(partial(parts.write, news, survey.parts), respond_at)
    return kept, listed


def _has_news(asked: KeepSession, kept: Responses) -> bool:
    """Return whether the response to a keepalive must list the session's locks."""
    is_changed = any(answer.status == Status.CHANGED for answer in kept.answers.values())
    return bool(is_changed or kept.silent or kept.missing) or not asked.seen


async def _run_upkeep(work: Callable[[], Awaitable[object]], respond_at: float) -> bool:
    """Run work that only prepares a session for an outage, and return whether it has succeeded by ``respond_at``.

    Distant groups need longer than a keepalive may take, so the work then continues in the background.
    """

    async def run() -> bool:
        with suppress(TimeoutError, HoldfastError):
            async with asyncio.timeout(OPENING_MS / 1000):
                await work()
                return True
        return False

    task = asyncio.create_task(run())  # The timer of its timeout keeps the task alive.
    await asyncio.wait([task], timeout=max(respond_at - asyncio.get_running_loop().time(), 0))
    return task.done() and task.result()


async def _survey_if_needed(parts: Parts, kept: Responses) -> Survey | None:
    """Check the responses to a keepalive, and read the notes unless every part was extended and nothing has changed.

    Parts that fail in the meantime are moved out of ``kept.answers``.
    """
    kept.check(Status.OK, Status.CHANGED)
    if not parts.is_noted(parts.last_group):
        if kept.missing:
            raise ended()
        kept.require(() if kept.answers else kept.silent)
        return None
    # The detail says whether the part excuses another, and names the highest group that it has a note about.
    if not (kept.missing or kept.silent) and all(
        answer.status == Status.OK
        and not (answer.detail and (answer.detail[0] or answer.detail[1] not in kept.answers))
        for answer in kept.answers.values()
    ):
        return None
    survey = await parts.survey(kept)
    kept.answers = {number: kept.answers[number] for number in survey.parts}
    kept.missing, kept.silent = survey.missing, survey.silent
    return survey


def _needed(kept: Responses, survey: Survey | None, seen: Mapping[int, int] | None) -> list[int]:
    """Return the groups that did not respond, and in which the caller may rely on a lock.

    Raises ``SessionLost`` if the caller may rely on a lock of a missing part.
    """
    if survey is not None and any(survey.may_hold(number, seen) for number in kept.missing):
        raise ended()
    # The notes about one group may all be in another part that is down or has expired.
    if survey is None or len(kept.silent) + len(kept.missing) > 1:
        return list(kept.silent)
    return [number for number in kept.silent if survey.may_hold(number, seen)]


async def _reopen(parts: Parts, survey: Survey | None, seen: Mapping[int, int] | None, respond_at: float) -> bool:
    """Try to open the missing parts and those in new groups, so that the session survives the next outage.

    Return whether any was opened by ``respond_at``.
    """
    numbers = [*serving_groups(parts.core)[parts.last_group :]]
    if survey is not None:
        numbers += [number for number in survey.missing if not survey.may_hold(number, seen)]
    # No part is opened while a group is down. That includes the meta group, without which routers refuse OPEN.
    if not numbers or any(map(parts.is_down, range(META_GROUP, max(parts.last_group, *numbers) + 1))):
        return False
    return await _run_upkeep(partial(parts.reopen, numbers), respond_at)


class Kept(Struct, frozen=True):
    until_ms: float
    changed: bool
    """True if the session's locks in this group have changed since the change number that the caller sent."""


async def keep_part(core: ClientCore, group: GroupClient, key: SessionKey, change: int) -> Kept:
    """Extend a session by its TTL in one group. ``change`` is the last change number that the session's owner has
    seen."""
    answer = await Parts(core, key, dict).keep(group, change)
    if answer.status not in (Status.OK, Status.CHANGED):
        raise why_over(answer)
    return Kept(answer.until_ms, answer.status == Status.CHANGED)


async def _first_views(parts: Parts) -> dict[int, HoldsView]:
    """Return the state of the parts with which a session without notes was created, without their locks."""
    return await _views(parts, range(1, parts.formed_groups + 1), WITHOUT_ROWS, Responses())


async def _views(parts: Parts, groups: Iterable[int], token: int, listed: Responses) -> dict[int, HoldsView]:
    """Return the session's state in these groups, by group number. Read it unless ``listed`` has it.

    If any read fails, the first error is raised after all have finished.
    """
    reads = (_holds(parts, parts.core.group(number), token, listed.answers.get(number)) for number in groups)
    views: dict[int, HoldsView] = {}
    for result in await asyncio.gather(*reads, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        views[result[0]] = result[1]
    return views


def _incarnation(views: Mapping[int, HoldsView | PartView]) -> bytes:
    """Compute :attr:`SessionKey.incarnation` from the parts with which the session was created."""
    parts = [view.opened_by for view in views.values()]
    return b"" if None in parts else blake2b(encode(parts), digest_size=INCARNATION_BYTES).digest()


async def check_unsealed(parts: Parts) -> None:
    """Raise ``SessionLost`` if this session was opened below level 5 and a later session has taken over its id.

    The groups cannot tell the two sessions apart. Call this before an operation, to protect the later session. Call it
    again afterwards: if the id still belongs to the original session, it also did when the operation was applied.
    """
    if parts.key.incarnation and not parts.key.is_sealed:
        _check_incarnation(parts.key, await _first_views(parts))


def _check_incarnation(key: SessionKey, views: dict[int, HoldsView]) -> None:
    if _incarnation(views) not in (key.incarnation, b""):
        raise SessionLost(Reason.EXPIRED, (), "a retry of the request that created it has opened a new session")


async def _list_locks(parts: Parts, token: int, group: GroupClient) -> Answer:
    return await ask(parts.core, Kind.HOLDS, "", token, Options(session=parts.reference(group.number)), group=group)


async def _holds(parts: Parts, group: GroupClient, token: int, listed: Answer | None) -> tuple[int, HoldsView]:
    answer = listed or await _list_locks(parts, token, group)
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
