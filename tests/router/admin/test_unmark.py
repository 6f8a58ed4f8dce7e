"""An administrator deletes a checkpoint only on request, and never through a group that would misread that request."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.admin.requests import UnmarkLock
from holdfast_common.protocol.errors import Conflict, NotFound, Unavailable, VersionMismatch
from holdfast_common.protocol.frames import CHECKPOINT, Kind, MarkKind, Options, encode
from holdfast_common.protocol.levels import CHECKPOINTS_LEVEL
from holdfast_common.protocol.messages import GroupRole
from tests.support.tenants import TENANTS

from .test_idempotent_retries import ADMIN, FIRST, one, service  # noqa: F401 - fixtures

# ruff: noqa: F811 - the parameters are those fixtures


def save(client, data=b"offset-1700"):
    token = client.acquire("a").token
    client.op(Kind.MARK, "a", lease=CHECKPOINT, token=token, options=Options(metadata=data, limit=1))
    client.op(Kind.MARK, "a", lease=MarkKind.GATE, token=7)
    return token


async def unmark(service, request_id=b"", **fields):
    await service.router().unmark(ADMIN, "a:1", TENANTS[1], UnmarkLock("a", **fields), request_id)


async def test_plain_unmark_keeps_the_checkpoint_and_says_so(service, one):
    save(one)
    await unmark(service)
    with pytest.raises(NotFound, match=r"only a checkpoint.*--checkpoint"):
        await unmark(service)
    assert one.view("a").checkpoint


async def test_checkpoint_is_deleted_once_while_the_name_is_free_and_its_data_is_not_audited(service, one):
    token = save(one)
    with pytest.raises(Conflict, match="in use"):
        await unmark(service, checkpoint=True)
    one.op(Kind.RELEASE, "a", token=token)
    await unmark(service, FIRST, checkpoint=True)
    assert (one.view("a").checkpoint, len(one.view("a").marks)) == (None, 1)
    with pytest.raises(NotFound, match="no checkpoint"):
        await unmark(service, checkpoint=True)
    one.op(Kind.RELEASE, "a", token=save(one))
    await unmark(service, FIRST, checkpoint=True)
    assert one.view("a").checkpoint
    records = await service.audit()
    assert (records[0].before["checkpoint"], records[0].after["checkpoint"]) == (f"token {token}, size 11", "yes")
    assert b"offset" not in encode(records)


@pytest.mark.parametrize(("level", "error"), [(CHECKPOINTS_LEVEL - 1, VersionMismatch), (0, Unavailable)])
async def test_deletion_is_not_sent_to_a_group_below_the_level(service, one, level, error):
    service.roles = [GroupRole(0, 1, 1, True, CHECKPOINTS_LEVEL), GroupRole(1, 1, 1, True, level)]
    service.lost = {Kind.UNMARK}
    with pytest.raises(error):
        await unmark(service, checkpoint=True)
    assert service.late == []


def test_plain_request_has_no_field_that_the_last_release_refuses():
    assert b"checkpoint" not in encode(UnmarkLock("a"))
