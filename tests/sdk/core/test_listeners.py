"""A hold frees its listener only after replacing it. Only the compiled modules can fail these tests (ADR 7)."""

from __future__ import annotations

import pytest

from tests.sdk.world import held


class Dropped:
    """A listener that records, while it is being freed, whether the hold still refers to it."""

    def __init__(self, hold, seen):
        self.hold, self.seen = hold, seen

    def __del__(self):
        self.seen.append(self.hold.listener is self)


@pytest.mark.parametrize(
    "replace",
    [lambda hold: hold.release(None), lambda hold: hold.hand_over(), lambda hold: hold.set_listener(object())],
    ids=["release", "hand over", "listen"],
)
def test_listener_that_is_being_freed_is_no_longer_reachable_from_its_hold(peer, replace):
    hold, seen = held(peer.lock("a")).hold, []
    hold.set_listener(Dropped(hold, seen))
    replace(hold)
    assert seen == [False]
