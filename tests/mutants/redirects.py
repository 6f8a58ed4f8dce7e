"""Bugs in the paths by which clients, agents and routers reach stragglers."""

import asyncio

from holdfast._steps import claims
from holdfast.core import search
from holdfast.core.base_channel import Channel
from holdfast.core.client import ClientCore
from holdfast.core.redirects import Redirects
from holdfast.core.search import Search, Seeker
from holdfast.core.watch_merge import Merge
from holdfast_router.admin.locks import LockAdmin
from holdfast_router.meta import client as meta_client
from holdfast_router.operations import local_transport, locks
from holdfast_router.operations.lanes import Lanes
from holdfast_router.operations.redis_keys import procedure
from holdfast_router.operations.stragglers import Stragglers

from .mutant import Mutant, Promise, Selection, patch

_SDK = Selection(("tests/sdk/test_stragglers.py",))
_AGENT = Selection(("tests/agent/test_stragglers.py",))
_REAL_THROTTLE, _REAL_PROBE, _REAL_VIEW = Channel.throttle, Search.on_probe, Merge.on_view
_REAL_EXECUTE = LockAdmin._execute_on_name


def _router(test):
    return Selection((f"tests/router/test_stragglers.py::test_{test}",))


def _nothing(*_):
    return None


def _forgets_when_throttled(self, refusal):
    self._runtime.on_group_failed(self.group)
    _REAL_THROTTLE(self, refusal)


def _overlooks_delegated_holds(self, group, token, status, detail):
    _REAL_PROBE(self, group, search.NO_TOKEN, status, detail)


def _trusts_no_list(self, source, view, *, is_trusted):
    _REAL_VIEW(self, source, view, is_trusted=False)


def _ties_cursor_to_group(core, kind, start, *arguments):
    if start.group != core.group_of(start.prefix).number:
        start = type(start)(start.what, start.prefix, 0, "")
    return local_transport.gather_page(core, kind, start, *arguments)


def _always_follows(self, *arguments, is_first_attempt):
    return _REAL_EXECUTE(self, *arguments, is_first_attempt=True)


def _mutant(name, breaks, apply, catcher=_SDK):
    return Mutant(f"redirects: {name}", breaks, apply, (catcher,), removes_guard=True)


MUTANTS = (
    _mutant("a client ignores them", Promise.ANSWERED, patch(ClientCore, "on_moved", _nothing)),
    _mutant("they outlast a failure of their group", Promise.FREE, patch(ClientCore, "on_group_failed", _nothing)),
    _mutant("unused ones are kept", Promise.NOTHING_LEFT, patch(Redirects, "forget_unused", lambda *_: False)),
    _mutant("a 429 erases them", Promise.COUNTED, patch(Channel, "throttle", _forgets_when_throttled)),
    _mutant("the order of writes stays behind", Promise.IN_ORDER, patch(ClientCore, "_transfer_orders", _nothing)),
    _mutant("a holder needs its slot's group", Promise.HEALTHY, patch(Seeker, "_check", _nothing)),
    _mutant(
        "a search overlooks a delegated hold", Promise.HEALTHY, patch(Search, "on_probe", _overlooks_delegated_holds),
        _AGENT,
    ),
    _mutant("a waiting claim starts over", Promise.IN_ORDER, patch(claims._Routing, "_stays", lambda *_: False)),
    _mutant("a claim stays when its tag has left", Promise.WORK, patch(claims._Routing, "_on_search_end", _nothing)),
    _mutant("a watch reads each straggler", Promise.COUNTED, patch(Merge, "on_view", _trusts_no_list)),
    _mutant(
        "a router refuses a holder without a search", Promise.HEALTHY,
        patch(Lanes, "find_stragglers", lambda *_: asyncio.sleep(0)),
        _router("http_batch_renews_a_straggler_together_with_other_locks"),
    ),
    _mutant(
        "lanes ignore them", Promise.APART, patch(Stragglers, "redirect_of", lambda *_: 0),
        _router("batch_does_not_wait_for_a_straggler_whose_own_group_is_down"),
    ),
    _mutant(
        "a Redis write goes to a silent group", Promise.HEALTHY, patch(procedure, "may_ask_wrong_group", _nothing),
        _router("redis_holder_needs_no_group_whose_outage_the_router_has_yet_to_notice"),
    ),
    _mutant(
        "a tag's cursor depends on a group", Promise.FRESH_READS, patch(locks, "gather_page", _ties_cursor_to_group),
        _router("each_page_of_a_straggling_tag_may_come_from_a_fresh_router"),
    ),
    _mutant(
        "admin requests ignore them", Promise.ANSWERED, patch(meta_client, "redirects_in", lambda _: []),
        _router("administrator_sees_a_straggler_and_its_tree"),
    ),
    _mutant(
        "a repeated break follows them", Promise.ONCE, patch(LockAdmin, "_execute_on_name", _always_follows),
        _router("repeated_break_spares_the_next_holder_after_the_straggler_has_left"),
    ),
)  # fmt: skip
