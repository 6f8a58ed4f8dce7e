"""The thread that reports a loss runs beside the lock's holder."""

import contextlib
import itertools
import threading

import pytest

import holdfast.sync
from holdfast import LockLost, Reason
from tests.sdk.ownership.callers import Interleaving, in_thread
from tests.support.polling import wait_until

pytestmark = pytest.mark.suite("test-integration")

MODULES = ("holdfast.core.agent.hold", "holdfast._client.grant", "holdfast._sync.owner")


@pytest.mark.parametrize("is_reused", [False, True])
def test_late_report_of_a_loss_spares_the_next_grant_and_a_dropped_object(agent, is_reused):
    """The test reports the loss itself, because no public call decides which thread does."""

    def move_on():
        with contextlib.suppress(LockLost):
            locks[0].release()
        if not (is_reused and locks[0].acquire(blocking=False)):
            locks.clear()

    with holdfast.sync.connect(agent.url, agent.key) as client:
        for place in itertools.count():
            # The second permit lets the object acquire again before its release has reached the service.
            locks = [client.semaphore(f"race/{is_reused}/{place}", 2, ttl=300).acquire()]
            hold, lost = locks[0]._hold, locks[0].lost
            race = Interleaving(lambda: in_thread(move_on), place, modules=MODULES, event="call")
            with race:
                hold.lose(Reason.FORCED)
            if not race.has_acted:
                break
            if is_reused:
                wait_until(lambda: all(each.name != "holdfast news" for each in threading.enumerate()), "the report")
                assert (locks[0].held, locks[0].loss, lost.is_set()) == (True, Reason.NONE, False), place
        assert place > 3
