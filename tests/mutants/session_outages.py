"""Bugs in how routers serve a session while one of its shard groups is down."""

from __future__ import annotations

from holdfast_router.operations.session_parts import Parts, Survey

from .mutant import Mutant, Promise, Selection, patch

_OUTAGES = (Selection(("tests/router/operations/test_session_outages.py",)),)


async def _announces_nothing(self: Parts, group: object) -> bool:
    return False


def _trusts_the_notes(self: Survey, group: int, known: dict[int, int] | None) -> bool:
    note = self.note(group)
    return note.holds or (known is not None and known.get(group, 0) != note.change)


async def _opens_unchecked(self: Parts, group: int) -> Survey:
    return await self.survey()


MUTANTS = (
    Mutant(
        "a session's lock is not noted in its other parts", Promise.ONE_HOLDER,
        patch(Parts, "announce", _announces_nothing), _OUTAGES,
    ),
    Mutant(
        "a keepalive leaves out a group in which the session holds a lock", Promise.ONE_HOLDER,
        patch(Survey, "may_hold", lambda self, group, known: False), _OUTAGES,
    ),
    Mutant(
        "a keepalive leaves out a group whose losses are not acknowledged", Promise.TOLD,
        patch(Survey, "may_hold", lambda self, group, known: self.note(group).holds), _OUTAGES,
    ),
    Mutant(
        "a keepalive needs a group in which the session holds nothing", Promise.FULL_TIME,
        patch(Survey, "may_hold", lambda self, group, known: True), _OUTAGES,
    ),
    Mutant(
        "an empty part vouches for the home part", Promise.ONE_HOLDER,
        patch(Survey, "may_hold", _trusts_the_notes), _OUTAGES,
    ),
    Mutant(
        "a part that expired with its locks is opened again", Promise.TOLD,
        patch(Parts, "_survey_for_opening", _opens_unchecked), _OUTAGES,
    ),
    Mutant(
        "an ended session continues in the group that missed its end", Promise.TOLD,
        patch(Survey, "check_alive", lambda self: None), _OUTAGES,
    ),
)  # fmt: skip
