"""Tests the requests that show and change the shape of a cluster."""

import asyncio

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from holdfast.errors import Conflict, Forbidden, InvalidArgument, NotFound
from holdfast_common.protocol.admin.cluster import CreateJoinToken, JoinTokenInfo, SetCluster, ShowCluster, WantedInfo
from holdfast_common.protocol.admin.requests import Done, ListAudit
from holdfast_common.protocol.changes import RemoveNode, RevokeJoinToken
from holdfast_common.protocol.layout import ControllerView, GroupLayout, Layout, NodeLayout
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import JOIN_TTL_MS_MAX, JOIN_TTL_MS_MIN
from holdfast_common.protocol.redact import without_secrets
from holdfast_common.protocol.security.join_tokens import parse_join_token
from holdfast_common.protocol.status import ClusterStatus, GroupStatus, NodeStatus, RouterStatus
from holdfast_router.dispatch.groups import Groups
from holdfast_router.meta import shape
from holdfast_router.meta.directory import Directory
from tests.support.tenants import TENANTS, meta_of

pytestmark = pytest.mark.suite("test-integration")


async def test_operator_sees_the_shape_and_a_tenant_does_not(node, router):
    shown = await router.operations.administer(node.caller(router, node.operator_key), SetCluster(1))
    assert shown.wanted == WantedInfo(2, 1, "")
    assert (shown.settled, shown.waiting) == (True, [])
    assert [(each.node, each.up, each.replicas, each.leads) for each in shown.nodes] == [(1, True, 3, 3)]
    assert [(each.voters, each.slots) for each in shown.groups] == [([1], 0), ([1], 2048), ([1], 2048)]
    for request in (ShowCluster(), SetCluster(1), RemoveNode(1), CreateJoinToken(), RevokeJoinToken("0" * 12)):
        with pytest.raises(Forbidden, match="operator key"):
            await router.operations.administer(node.caller(router), request)


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (SetCluster(), InvalidArgument, "changes nothing"),
        (SetCluster(2), InvalidArgument, "1, 3 or 5, got 2"),
        (SetCluster(3), Conflict, "node"),
        (SetCluster(leader_zone="a b"), InvalidArgument, "leader_zone must be"),
        (SetCluster(leader_zone="eu"), Conflict, "eu"),
        (SetCluster(groups=0), InvalidArgument, "groups must be"),
        (SetCluster(pause_ms=4001), InvalidArgument, "pause_ms must be"),
        (RemoveNode(1), Conflict, "node"),
        (RemoveNode(9), NotFound, "9"),
        (CreateJoinToken(JOIN_TTL_MS_MIN - 1), InvalidArgument, "ttl_ms must be between"),
        (CreateJoinToken(JOIN_TTL_MS_MAX + 1), InvalidArgument, "ttl_ms must be between"),
        (RevokeJoinToken("nonsense"), NotFound, "12 hexadecimal digits"),
        (RevokeJoinToken("0" * 12), NotFound, "no join token"),
    ],
)
async def test_impossible_change_is_refused(node, router, change, error, message):
    with pytest.raises(error, match=message):
        await router.operations.administer(node.caller(router, node.operator_key), change)


async def test_join_token_is_listed_until_it_is_revoked_and_its_secret_is_shown_once(node, router):
    def administer(request, request_id=b""):
        return router.operations.administer(node.caller(router, node.operator_key, request_id), request)

    made = await administer(CreateJoinToken(JOIN_TTL_MS_MAX), b"first")
    assert (await administer(ShowCluster())).join_tokens == [JoinTokenInfo(made.id, made.expires_ms)]
    with pytest.raises(Conflict, match=f"revoke join token {made.id}"):
        await administer(CreateJoinToken(JOIN_TTL_MS_MAX), b"first")
    assert await administer(RevokeJoinToken(made.token)) == Done(made.id)
    assert not (await administer(ShowCluster())).join_tokens
    records = (await administer(ListAudit(action="node"))).records
    assert [each["action"] for each in records] == ["node.token.revoke", "node.token"]
    assert parse_join_token(made.token).secret not in f"{made!r} {records} {without_secrets(made.token)}"


class Nodes:
    """One node, as the router's connections and its status collector show it."""

    def __init__(self, level, *, leads):
        self.addresses, self.layout, self.view = {1: "a:1"}, None, None
        self._replicas = [GroupStatus(group, "leader", 1, 1, leads, level=level) for group in (0, 1)]

    async def status(self, node, timeout_s):
        return {"view": to_builtins(self.view)}

    async def whole(self):
        return to_builtins(ClusterStatus(RouterStatus("r:1"), [NodeStatus(1, True, groups=self._replicas)]))

    def shape(self):
        directory = Directory(lambda: 0.0)
        directory.apply_record(meta_of())
        return shape.Shape(directory, self, Groups(None), self.whole)


LAYOUT = Layout(0, 1, (NodeLayout(1, "one"),), (GroupLayout(0, (1,)), GroupLayout(1, (1,))))


async def test_view_from_before_a_change_does_not_count_as_settled(monkeypatch):
    monkeypatch.setattr(shape, "NOTICE_S", 0)
    nodes = Nodes(5, leads=True)
    nodes.view = ControllerView(LAYOUT, 7, 5, (1,), (), {0: 1, 1: 1}, (), True)
    source = nodes.shape()
    assert (await source.show()).settled
    assert not (await source.after_change(8)).settled
    assert not (await source.show()).settled
    nodes.view = replace(nodes.view, record_version=8)
    assert (await source.show()).settled


@pytest.mark.parametrize("leads", [True, False])
async def test_shape_is_shown_without_a_controller(leads):
    nodes = Nodes(NEWEST, leads=leads)
    nodes.layout = LAYOUT
    shown = await nodes.shape().show()
    assert (shown.level, shown.settled, shown.nodes[0].address) == (NEWEST, False, "a:1")
    assert [each.reason for each in shown.waiting] == ([] if leads else ["no_leader"] * 2)


async def test_leader_zone_waits_until_the_zone_of_a_new_node_is_recorded():
    nodes = Nodes(5, leads=True)
    waiting = asyncio.create_task(nodes.shape().await_zone("eu"))
    await asyncio.sleep(0)
    assert not waiting.done()
    nodes.layout = replace(LAYOUT, nodes=(NodeLayout(1, "one", zone="eu/a"),))
    await waiting


def test_tenant_with_an_oversized_tag_is_named_in_a_settled_cluster():
    view = ControllerView(LAYOUT, 7, 5, (1,), (), {}, (), True, oversized={1: (TENANTS[1].number, 999)})
    shown = shape.describe(view, "c1", {}, 5, TENANTS)
    (warning,) = shown.warnings
    assert f"group 1 keeps a tag of tenant {TENANTS[1].id} " in warning
    assert (shown.settled, shown.waiting) == (True, [])


def test_expired_join_tokens_are_not_listed():
    tokens = (JoinTokenInfo("old", 5), JoinTokenInfo("new", 6), JoinTokenInfo("lasting", None))
    view = ControllerView(LAYOUT, 7, 5, (1,), (), {}, (), True, join_tokens=tokens)
    assert [each.id for each in shape.describe(view, "c1", {}, 5).join_tokens] == ["new", "lasting"]


async def test_zones_and_their_warnings_are_shown_without_a_controller():
    nodes = Nodes(5, leads=False)
    nodes.layout = replace(LAYOUT, nodes=(NodeLayout(1, "one", zone="us/a"),), leader_zone="eu")
    shown = await nodes.shape().show()
    assert (shown.nodes[0].zone, shown.wanted.leader_zone) == ("us/a", "eu")
    assert shown.warnings == ["the leader zone eu has no voter of groups 0 and 1"]
