"""Tests ending a session while some groups are unreachable, and the validation of cursors."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.core.client import ClientCore
from holdfast_common.protocol.admin.requests import EndSession, ListLocks
from holdfast_common.protocol.changes import Note
from holdfast_common.protocol.errors import HoldfastError, InvalidArgument, NotFound, OutcomeUnknown, Unavailable
from holdfast_common.protocol.frames import Answers, Kind, Options, Status
from holdfast_common.protocol.tenants import PLANS, KeyRole, Principal
from holdfast_router.admin.locks import LockAdmin, PriorStateReader
from holdfast_router.admission.limiter import AdminLimiter
from holdfast_router.meta.client import InternalClient, MetadataClient
from holdfast_router.operations import Caller, requests
from holdfast_router.operations.local_transport import Answer
from holdfast_router.operations.sessions import service as sessions
from holdfast_router.operations.signed_text import SESSION_PREFIX, SessionKey, TextSigner
from tests.support.tenants import key_of, key_text, tenant_of

OK, GONE, SILENT = int(Status.OK), int(Status.LEASE_ENDED), -1


class Groups:
    """Fake groups, numbered from 1, that respond to END with the given statuses. A ``SILENT`` group is unreachable."""

    def __init__(self, *ends: int) -> None:
        self.ends = ends
        self.asked: list[int] = []
        self.noted = ""

    async def ask(self, group: int, tenant: int, kind: Kind, **rest: Any) -> Answers:
        end = self.ends[group - 1]
        if end == SILENT:
            raise Unavailable("no leader")
        if kind == Kind.END:
            self.asked.append(group)
        return Answers(bytes([OK if kind == Kind.REGISTER else end]), [1], [0], {})

    async def note_once(self, principal: Principal, address: str, note: Note, number: bytes) -> Any:
        return note.under, lambda outcome: setattr(self, "noted", outcome)

    @property
    def lock_admin(self) -> LockAdmin:
        return LockAdmin(
            cast(InternalClient, self),
            cast(MetadataClient, self),
            PriorStateReader(cast(InternalClient, self), lambda tenant: [], lambda tenant, name: (1, 0)),
            lambda tenant: list(range(1, len(self.ends) + 1)),
            lambda tenant, name: (1, 0),
            AdminLimiter({}, lambda: 0.0),
            list,
        )

    async def end(self) -> None:
        text = key_text("admin")
        principal = Principal(1, "admin", KeyRole.ADMIN)
        await self.lock_admin.end_session(principal, "", tenant_of(1, key_of(text)), EndSession("00" * 16), b"")


@pytest.mark.parametrize(
    ("ends", "error"),
    [
        ((OK, GONE), None),
        ((GONE, GONE), NotFound),
        ((SILENT, GONE), Unavailable),
        ((OK, SILENT), OutcomeUnknown),
        ((SILENT, OK), OutcomeUnknown),
    ],
)
async def test_ending_a_session_in_only_the_reachable_groups_has_an_unknown_outcome(
    ends: tuple[int, ...], error: type[HoldfastError] | None
) -> None:
    groups = Groups(*ends)
    if error is None:
        await groups.end()
        assert groups.noted == "done"
    else:
        with pytest.raises(error) as caught:
            await groups.end()
        assert type(caught.value) is error
        assert groups.noted == str(caught.value)
    assert groups.asked == [number for number, end in enumerate(ends, 1) if end != SILENT]


@pytest.mark.parametrize(
    ("ends", "error"), [((OK, SILENT), OutcomeUnknown), ((SILENT, OK), OutcomeUnknown), ((GONE, SILENT), Unavailable)]
)
async def test_partial_end_of_a_session_without_notes_has_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch, ends: tuple[int, ...], error: type[HoldfastError]
) -> None:
    async def ask(core: object, kind: Kind, *, options: Options, group: Any) -> Answer:
        if ends[group.number - 1] == SILENT:
            raise Unavailable("no leader")
        return Answer(ends[group.number - 1], 0, 0.0, [0, ""])

    monkeypatch.setattr(sessions, "ask", ask)
    groups = [SimpleNamespace(number=number) for number in (1, 2)]
    core = SimpleNamespace(all_groups=lambda: groups, group=lambda number: groups[number - 1])
    signer = TextSigner("secret")
    operations = sessions.SessionOperations(lambda _: cast(ClientCore, core), signer, lambda _: PLANS["free"].quotas)
    asked = requests.EndSession(session=signer.sign(1, SESSION_PREFIX, SessionKey(bytes(16), 1000)))
    with pytest.raises(error) as caught:
        await operations.end(Caller(Principal(1, "key", KeyRole.LOCKS), 0.0), asked)
    assert type(caught.value) is error


LONG = "9" * 5000
"""A number with more digits than ``int()`` accepts."""


@pytest.mark.parametrize("cursor", ["a", "a/", "3/", "-1/", f"{LONG}/"])
async def test_invalid_list_cursor_is_rejected(cursor: str) -> None:
    groups = Groups(OK, OK)
    with pytest.raises(InvalidArgument, match="cursor"):
        await groups.lock_admin.locks(tenant_of(1), ListLocks(cursor=cursor), charged=True)
    assert groups.asked == []


@pytest.mark.parametrize("seen", ["a", "1", "1:", ":1", "1:-1", "1:1,", f"1:{LONG}", f"{LONG}:1"])
def test_keepalive_with_a_malformed_seen_field_is_rejected(seen: str) -> None:
    with pytest.raises(InvalidArgument, match="seen"):
        sessions._changes_of(seen)
