"""Tests for changes that are pushed while a watch rereads its names. A pushed view wins over the result of the read."""

from __future__ import annotations

from collections import OrderedDict
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from holdfast.core import watch as watches
from holdfast.core.call import Call
from holdfast.core.client import ClientCore
from holdfast.core.watch import Watch
from holdfast.errors import Overloaded
from holdfast_common.protocol.frames import HolderView, Kind, LockPage, LockView, Status, encode
from holdfast_common.protocol.messages import WatchUpdate
from tests.sdk.world import Promise


def held(name: str, token: int) -> LockView:
    return LockView(name, 1, 0, [HolderView(token, 0, 1, 1, 1, b"", b"", 0, 1000, "free")], 0, 1)


class Core:
    """A fake client core with one group, whose responses the test supplies."""

    ready = True
    """Whether the slot table has come."""
    splits = False

    def __init__(self) -> None:
        self.watches: dict[Watch, None] = {}
        self.watched_names = self.unread_bytes = 0
        self.connected, self.closing, self.timeout_ms, self.rng = True, False, 5000.0, Random(1)
        self.driver = SimpleNamespace(send=lambda *_: None)
        self.asked: list[tuple[Call, int]] = []
        channel = SimpleNamespace(call=lambda call, kind, *_: self.asked.append((call, kind)))
        self._group = SimpleNamespace(number=1, reads=channel, writes=channel)

    def clock(self) -> float:
        return 0.0

    def all_groups(self) -> list[Any]:
        return [self._group]

    def expect(self, name, group):
        """Do nothing, because no slot is split."""

    def group_of(self, name: str) -> Any:
        return self._group

    owner_of = group_of

    def group(self, number: int) -> Any:
        return self._group

    def watching(self, receiver: object, group: int, body: bytes) -> int:
        self.receiver: Any = receiver
        return 7

    def stop_watching(self, request: int) -> None:
        """Do nothing, because the test delivers all messages itself."""

    def tell(self, *views: LockView, fresh: bool = False) -> None:
        self.receiver.on_response(7, encode(WatchUpdate(fresh, list(views))))

    def answer(self, at: int, detail: LockView | LockPage) -> None:
        call, kind = self.asked[at]
        call.on_response(kind, Status.OK, 0, 0, msgspec.to_builtins(detail, builtin_types=(bytes,)), 0, 0.0)


@pytest.fixture
def core() -> Core:
    return Core()


def begun(core: Core, target: str, *, prefix: bool) -> Watch:
    watch = Watch(cast(ClientCore, core), target, prefix=prefix)
    core.tell(fresh=True)
    assert [kind for _, kind in core.asked] == [Kind.LIST if prefix else Kind.GET]
    return watch


def taken(watch: Watch) -> dict[str, list[int]]:
    changed = {name: [holder.token for holder in view.holders] for name, view in watch.changed.items()}
    watch.changed.clear()
    return changed


def test_read_result_does_not_override_a_newer_pushed_update(core: Core) -> None:
    watch = begun(core, "a", prefix=False)
    core.tell(held("a", 5))
    core.answer(0, held("a", 4))
    assert taken(watch) == {"a": [5]}
    core.tell(held("a", 6))
    assert taken(watch) == {"a": [6]}


def test_page_of_a_listing_does_not_override_updates_pushed_meanwhile(core: Core) -> None:
    watch = begun(core, "", prefix=True)
    core.tell(held("a", 5), LockView("b", 0, 0, []))
    core.answer(0, LockPage([held("a", 4), held("b", 3), held("c", 2)], ""))
    assert taken(watch) == {"a": [5], "c": [2]}


def test_initial_state_waits_for_a_straggler_that_changed_during_the_list(core: Core) -> None:
    watch, reads = begun(core, "", prefix=True), core.group(1).reads
    core.group_of = lambda name: SimpleNamespace(number=2, reads=reads, writes=reads)
    core.tell(held("a", 5))
    core.answer(0, LockPage([held("a", 5)], ""))
    assert (taken(watch), watch.unread_groups) == ({}, [1])
    core.answer(1, held("a", 5))
    assert (taken(watch), watch.unread_groups) == ({"a": [5]}, [])


def test_lock_that_is_missing_when_the_state_is_read_again_is_reported_free(core: Core) -> None:
    watch = begun(core, "", prefix=True)
    core.answer(0, LockPage([held("a", 4), held("b", 3)], ""))
    assert taken(watch) == {"a": [4], "b": [3]}
    core.tell(fresh=True)
    core.tell(held("c", 9))
    core.answer(1, LockPage([held("b", 3)], ""))
    assert taken(watch) == {"c": [9], "a": []}


def test_router_ends_only_the_watch_whose_changes_pile_up(core: Core, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "UNREAD_BYTES_MAX", 50_000)
    slow, fast = (Watch(cast(ClientCore, core), "", prefix=True, patient=False) for _ in range(2))
    for number in range(200):
        for watch in list(core.watches):
            watch.add_change(held(f"name/{number}", 1))
        assert taken(fast) == {f"name/{number}": [1]}
        assert slow.lives or number > 50
    assert (slow.lives, slow.changed, fast.lives) == (False, {}, True)
    slow.wait(waiter := Promise())
    assert isinstance(waiter.error, Overloaded)


def test_only_the_latest_result_is_applied_when_the_state_is_read_repeatedly(core: Core) -> None:
    watch = begun(core, "a", prefix=False)
    core.tell(fresh=True)
    core.answer(1, held("a", 5))
    core.answer(0, held("a", 4))
    assert taken(watch) == {"a": [5]}


def test_lagging_router_does_not_report_older_state(core: Core) -> None:
    watch = begun(core, "a", prefix=False)
    core.answer(0, held("a", 5))
    assert taken(watch) == {"a": [5]}
    core.tell(fresh=True)
    core.tell(held("a", 4))
    assert taken(watch) == {}
    core.tell(held("a", 6))
    core.answer(1, held("a", 6))
    assert taken(watch) == {"a": [6]}


def test_backlog_is_taken_oldest_first_without_scanning_taken_entries(core: Core) -> None:
    watch = begun(core, "a/", prefix=True)
    core.answer(0, LockPage([], ""))
    core.tell(LockView("a/2", 0, 1, []), LockView("a/1", 0, 1, []), LockView("a/2", 0, 2, []))
    assert isinstance(watch.changed, OrderedDict), "a dict scans its removed entries to find the first key"
    assert [(view.name, view.waiters) for view in (watch.pop_change(), watch.pop_change())] == [("a/2", 2), ("a/1", 1)]
    assert not watch.changed
