"""Bugs in how a session is served while one of its shard groups is down, and in how it counts against its quota."""

from __future__ import annotations

from typing import Any

from holdfast.core.session import SessionCore, SessionPart
from holdfast.protocol.session_notes import Note
from holdfast_router.operations import session_parts, sessions
from holdfast_router.operations.session_groups import PoolGroups
from holdfast_router.operations.session_parts import PartsSurvey, SessionParts
from holdfast_router.sdk import requests
from holdfast_shard.machine.handlers.leases import Leases
from holdfast_shard.machine.table.lease_table import LeaseTable

from .mutant import Mutant, Promise, Selection, patch

_OUTAGES = (Selection(("tests/router/operations/test_session_outages.py",)),)
_COUNTING = (Selection(("tests/router/operations/test_session_counting.py",)),)
_SDK_COUNTING = (Selection(("tests/sdk/core/test_session_quota.py",)),)
_MODEL = (Selection(("tests/shard/machine/test_model.py",)),)


async def _announces_nothing(self: SessionParts, group: object) -> dict[int, Note]:
    return {}


async def _counts_nowhere(self: SessionParts, groups: object) -> None:
    pass


def _trusts_the_notes(self: PartsSurvey, group: int, known: dict[int, int] | None) -> bool:
    note = self.note(group)
    return note.holds or (known is not None and known.get(group, 0) != note.change)


async def _opens_unchecked(self: SessionParts, groups: object) -> PartsSurvey:
    return await self.survey()


async def _introduces_nothing(self: SessionParts, group: int, survey: PartsSurvey) -> None:
    pass


async def _introduces_to_sealed_parts(self: SessionParts, group: int, survey: PartsSurvey) -> None:
    await self.write_notes({group: Note(is_excused=True)}, survey.parts)


def _distrusts_any_two(self: PartsSurvey, group: int) -> bool:
    return group in self.missing and len(self.missing) > 1


def _formed_like_the_table(self: SessionParts, core: Any, key: Any, leaders: Any, *groups: Any) -> None:
    _INIT(self, core, key, leaders, 0, *groups[1:])


_INIT = SessionParts.__init__

MUTANTS = (
    Mutant(
        "an HTTP session counts in every group", Promise.COUNTED,
        patch(PoolGroups, "counts_once", lambda self, position: False), _COUNTING,
    ),
    Mutant(
        "a session that one share rejects counts nowhere", Promise.COUNTED,
        patch(SessionParts, "count", _counts_nowhere), _COUNTING,
    ),
    Mutant(
        "a client chooses its own limit on uncounted parts", Promise.COUNTED,
        patch(requests, "limit_uncounted_parts", lambda batch, sessions_max: False), _COUNTING,
    ),
    Mutant(
        "a group keeps any number of uncounted parts", Promise.COUNTED,
        patch(Leases, "_uncounted_parts", lambda self, tenant: 0), _MODEL,
    ),
    Mutant(
        "COUNT succeeds without counting", Promise.COUNTED,
        patch(LeaseTable, "count_session", lambda self, lease: None), _MODEL,
    ),
    Mutant(
        "an SDK session stops counting with its first lock", Promise.COUNTED,
        patch(SessionCore, "counts_for_others", lambda self, part: False), _SDK_COUNTING,
    ),
    Mutant(
        "an SDK session is lost with a part that only counts", Promise.HEALTHY,
        patch(SessionPart, "on_timer", lambda self, now_ms: super(SessionPart, self).on_timer(now_ms)), _SDK_COUNTING,
    ),
    Mutant(
        "a session uses a new group of which its other parts know nothing", Promise.ONE_HOLDER,
        patch(SessionParts, "_note_new_group", _introduces_nothing), _OUTAGES,
    ),
    Mutant(
        "a part that is not sealed yet does not learn of a new group", Promise.ONE_HOLDER,
        patch(SessionParts, "_note_new_group", _introduces_to_sealed_parts), _OUTAGES,
    ),
    Mutant(
        "a session survives the loss of a lock's part and of the note about it", Promise.ONE_HOLDER,
        patch(PartsSurvey, "_may_have_lost_note", lambda self, group: False), _OUTAGES,
    ),
    Mutant(
        "a retry takes a session's first groups for later ones", Promise.ONE_HOLDER,
        patch(sessions, "last_group_in", lambda incarnation: 2), _OUTAGES,
    ),
    Mutant(
        "a session ends when it enters two new groups at once", Promise.FULL_TIME,
        patch(PartsSurvey, "_may_have_lost_note", _distrusts_any_two), _OUTAGES,
    ),
    Mutant(
        "a lock in a new group is noted only in another new group", Promise.ONE_HOLDER,
        patch(SessionParts, "_is_noted_in_original_group", lambda self, group, written: True), _OUTAGES,
    ),
    Mutant(
        "a keepalive takes the session's groups from the slot table", Promise.ONE_HOLDER,
        patch(session_parts, "_highest_noted_in_keepalive", lambda answer: 0), _OUTAGES,
    ),
    Mutant(
        "a new group ends the sessions of earlier releases", Promise.FULL_TIME,
        patch(SessionParts, "__init__", _formed_like_the_table), _OUTAGES,
    ),
    Mutant(
        "a session of an earlier release gets no part in a new group", Promise.FULL_TIME,
        patch(SessionParts, "keeps_note_about", lambda self, group: self.key.has_notes), _OUTAGES,
    ),
    Mutant(
        "a session's lock is not noted in its other parts", Promise.ONE_HOLDER,
        patch(SessionParts, "announce", _announces_nothing), _OUTAGES,
    ),
    Mutant(
        "a keepalive leaves out a group in which the session holds a lock", Promise.ONE_HOLDER,
        patch(PartsSurvey, "may_hold_locks", lambda self, group, known: False), _OUTAGES,
    ),
    Mutant(
        "a keepalive leaves out a group whose losses are not acknowledged", Promise.TOLD,
        patch(PartsSurvey, "may_hold_locks", lambda self, group, known: self.note(group).holds), _OUTAGES,
    ),
    Mutant(
        "a keepalive needs a group in which the session holds nothing", Promise.FULL_TIME,
        patch(PartsSurvey, "may_hold_locks", lambda self, group, known: True), _OUTAGES,
    ),
    Mutant(
        "an empty part vouches for the home part", Promise.ONE_HOLDER,
        patch(PartsSurvey, "may_hold_locks", _trusts_the_notes), _OUTAGES,
    ),
    Mutant(
        "a part that expired with its locks is opened again", Promise.TOLD,
        patch(SessionParts, "_survey_for_opening", _opens_unchecked), _OUTAGES,
    ),
    Mutant(
        "an ended session continues in the group that missed its end", Promise.TOLD,
        patch(PartsSurvey, "check_alive", lambda self: None), _OUTAGES,
    ),
)  # fmt: skip
