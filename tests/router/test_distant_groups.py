"""Tests, in simulated time, that a router's own work completes when each request to a group takes 0.6 s."""

import asyncio
import selectors

from holdfast_common.protocol.admin.requests import ListLocks
from holdfast_common.protocol.frames import Answers, Kind
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.messages import META_GROUP, GroupRole, Msg
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_common.protocol.usage import KEYS_PER_REPORT_MAX
from holdfast_router.dispatch.groups import Groups
from holdfast_router.meta.upgrade import Upgrade
from tests.router.admin import test_end_session
from tests.router.admin.test_end_session import OK
from tests.router.meta.test_key_reports import Router
from tests.router.meta.test_upgrade import Nodes
from tests.support.tenants import tenant_of

REQUEST_S = 0.6
CLIENT_TIMEOUT_S = 15
GROUPS = 64


class SkippingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


def run(work):
    """Run a coroutine in simulated time, with the default timeout of ``holdfast.admin``."""
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    try:
        return loop.run_until_complete(asyncio.wait_for(work, CLIENT_TIMEOUT_S))
    finally:
        loop.close()


class DistantGroups(test_end_session.Groups):
    async def ask(self, group, tenant, kind, **rest):
        await asyncio.sleep(REQUEST_S)
        if kind == Kind.LIST:
            self.asked.append(group)
            return Answers(bytes([OK]), [0], [0], {0: [[], "", 0]})
        return await super().ask(group, tenant, kind, **rest)


def test_session_is_ended_in_all_groups_before_the_client_times_out():
    groups = DistantGroups(*[OK] * GROUPS)
    run(groups.end())
    assert (groups.noted, len(groups.asked)) == ("done", GROUPS)


def test_each_page_of_a_list_arrives_before_the_client_times_out():
    groups, cursor = DistantGroups(*[OK] * GROUPS), ""

    async def read_page():
        return await groups.lock_admin.locks(tenant_of(1), ListLocks(cursor=cursor), charged=True)

    while cursor := run(read_page()).cursor:
        pass
    assert groups.asked == list(range(1, GROUPS + 1))


def test_upgrade_raises_the_meta_group_last_and_before_the_client_times_out():
    raised = set()

    class DistantNodes(Nodes):
        async def ask(self, node, kind, group, body, timeout_s):
            if kind == Msg.RISE:
                assert group != META_GROUP or len(raised) >= GROUPS
                await asyncio.sleep(REQUEST_S)
                raised.add(group)
            return await super().ask(node, kind, group, body, timeout_s)

    async def upgrade():
        groups = Groups(lambda *_: None)
        groups.on_roles(1, [GroupRole(group, 3, 1, True, NEWEST) for group in range(GROUPS + 1)])
        await Upgrade(DistantNodes({}), groups).run()

    run(upgrade())
    assert META_GROUP in raised


def test_usage_that_needs_many_reports_is_reported_completely():
    tenants = 6 * KEYS_PER_REPORT_MAX

    class DistantRouter(Router):
        def _submit(self, group, batch):
            asyncio.get_running_loop().call_later(REQUEST_S, super()._submit, group, batch)

    async def use_and_close():
        router = DistantRouter()
        for tenant in range(1, tenants + 1):
            router.directory.meters.use(Principal(tenant, "key", KeyRole.READ), "here").reads += 1
        await router.reporter.close()
        return router.sent

    assert sum(len(report.tenants) for report in run(use_and_close())) == tenants
