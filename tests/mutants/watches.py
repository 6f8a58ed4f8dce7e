"""Bugs that make watches miss changes, especially during a leader change, or report changes to the wrong watcher."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from holdfast.core import watch as sdk
from holdfast.protocol.frames import LockView
from holdfast_router.sdk import watches as router
from holdfast_shard.node import watches as node

from .mutant import Mutant, Promise, Selection, patch

_ROUTER = Selection(("tests/router/sdk/test_watches.py",))
_NODE = Selection(("tests/shard/node/test_watches.py",))
_SDK = Selection(("tests/sdk/core/test_watching.py", "tests/sdk/test_watch.py"))


# A router.


def _leaves_watches_where_they_are(self: router.Watches, group: int, node: int) -> None:
    """Send only new watches to a new leader, and not the existing ones."""
    self._leaders[group] = node


def _stands_at_once(self: router.Watches, watch: router._Watch) -> None:
    """Skip the changes that happened before the new leader received the watch."""
    stood = watch.active
    _PLACE(self, watch)
    watch.active = stood


def _believes_any_node(self: router.Watches, node: int, request: int, body: bytes) -> None:
    watch = self._by_request.get(request)
    _HEARD(self, watch.node if watch is not None else node, request, body)


def _forgets_who_did_not_read(self: router.Watches) -> None:
    self._timer = None
    self._lapsed.clear()


_PLACE, _HEARD = router.Watches._place, router.Watches.heard


# A leader.


def _tells_all_tenants(self: node.Watches, tenant: int, name: str) -> Iterator[node._Watch]:
    for number in {key[0] for key in self._names} | set(self._prefixes):
        yield from _WATCHING(self, number, name)


def _passes_over_the_deaf(self: node.Watches, listens: Callable[[object], bool]) -> None:
    """Drop the pending updates of a watcher that is not reading right now."""
    _LOOK(self, listens)
    for watch in [watch for watch in self._due if not listens(watch.caller)]:
        del self._due[watch]


_WATCHING, _LOOK = node.Watches._watching, node.Watches._look


# The SDK.


def _finds_what_was_told_since(self: sdk._Part, reading: sdk._Reading, views: list[LockView]) -> None:
    for view in [*reading.held_back.values(), *views]:
        self._see(view)


MUTANTS = (
    Mutant(
        "a new leader not asked for the watches of the one before", Promise.TOLD_OF_CHANGES,
        patch(router.Watches, "led", _leaves_watches_where_they_are), (_ROUTER,),
    ),
    Mutant(
        "a watch goes on at a new leader as if nothing was missed", Promise.TOLD_OF_CHANGES,
        patch(router.Watches, "_place", _stands_at_once), (_ROUTER,),
    ),
    Mutant(
        "a leader of the past heard of what is watched", Promise.TOLD_OF_CHANGES,
        patch(router.Watches, "heard", _believes_any_node), (_ROUTER,),
    ),
    Mutant(
        "a watcher that did not read is not told to read again", Promise.TOLD_OF_CHANGES,
        patch(router.Watches, "_catch_up", _forgets_who_did_not_read), (_ROUTER,),
    ),
    Mutant(
        "watches outlive their leader", Promise.TOLD_OF_CHANGES,
        patch(node.Watches, "led_in", lambda self, term: None), (_NODE,),
    ),
    Mutant(
        "a router that did not listen is not told to read again", Promise.TOLD_OF_CHANGES,
        patch(node.Watches, "_look", _passes_over_the_deaf), (_NODE,),
    ),
    Mutant(
        "a watcher hears of other tenants' locks", Promise.APART, patch(node.Watches, "_watching", _tells_all_tenants),
        (_NODE,),
    ),
    Mutant(
        "what may have been missed is not read", Promise.TOLD_OF_CHANGES,
        patch(sdk._Part, "_read", lambda self: None), (_SDK,),
    ),
    Mutant(
        "a reading counts for more than what was told since", Promise.TOLD_OF_CHANGES,
        patch(sdk._Part, "_found", _finds_what_was_told_since), (_SDK,),
    ),
)  # fmt: skip
