"""The errors of pending acquires when the service stops accepting the API key."""

from holdfast.errors import Unauthenticated
from tests.sdk.service import name_in
from tests.sdk.world import Peer, World, held


def test_error_is_definite_only_for_an_acquire_that_was_never_sent(world: World, peer: Peer, other: Peer) -> None:
    name = name_in(1)
    held(other.lock(name))
    queued = peer.lock(name, wait_ms=60_000).acquire()
    world.pass_time(100)
    sent = peer.lock(name, wait_ms=60_000).acquire()
    world.flush()
    peer.core.stop("revoked")
    unsent = peer.lock(name, wait_ms=60_000).acquire()
    peer.core.fail_calls(Unauthenticated("revoked"))
    peer.core.fail_waits(Unauthenticated("revoked"))
    errors = [queued.error, sent.error, unsent.error]
    assert all(isinstance(error, Unauthenticated) for error in errors)
    assert [error.definite for error in errors] == [False, False, True]


def test_acquire_behind_a_lazy_release_fails_with_the_error_of_the_key(peer: Peer) -> None:
    held(peer.lock(name_in(1, "a"))).hold.release_lazily(5.0)
    peer.core.stop("revoked")
    pending = peer.lock(name_in(1, "b")).acquire()
    peer.core.fail_calls(Unauthenticated("revoked"))
    assert isinstance(pending.error, Unauthenticated)
