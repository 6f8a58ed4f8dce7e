"""Tests for the outcomes that the recorder gives to failed calls."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast import LockLost, LockTimeout
from holdfast_common.protocol.frames import Reason

from .events import now
from .history import History, believed_until
from .recorder import Recorder, Wish, ended_by_sdk


@pytest.mark.parametrize(
    ("ttl", "wait", "waited_s", "names_holder", "expected"),
    [
        pytest.param(4.0, 1.0, 1.02, True, False, id="response in time"),
        pytest.param(4.0, 1.0, 1.02, False, False, id="response during a lock delay"),
        pytest.param(1.0, 1.0, 1.02, True, False, id="response after renewals"),
        pytest.param(0.5, 0, 2.0, False, False, id="slow response to a non-blocking call"),
        pytest.param(4.0, 1.0, 1.5, False, True, id="overdue response"),
        pytest.param(1.0, 1.0, 1.0004, False, True, id="expired lease"),
    ],
)
def test_timeout_has_an_unknown_outcome_only_if_the_service_may_not_have_reported_it(
    ttl, wait, waited_s, names_holder, expected
):
    error = LockTimeout("name", wait)
    if names_holder:
        error.held_by(7, 1, None, "")
    assert ended_by_sdk(error, Wish("name", ttl=ttl, wait=wait), waited_s) is expected


@pytest.mark.parametrize(("remaining_s", "is_believed"), [(0.0, False), (600.0, True)])
async def test_failed_renewal_ends_the_belief_only_if_the_lock_object_shows_the_loss(remaining_s, is_believed):
    lock = Mock(token=7, renew=AsyncMock(side_effect=LockLost("name", 7, Reason.FORCED)), remaining=lambda: 600.0)
    client = Mock(lock=Mock(return_value=Mock(acquire=AsyncMock(return_value=lock))))
    history = History()
    recorder = Recorder("1", history)
    grant = await recorder.acquire(client, Wish("name", renew=False))
    lock.remaining = lambda: remaining_s
    with pytest.raises(LockLost):
        await recorder.renew(grant)
    assert history.calls["1-2"].loss == Reason.FORCED
    assert (believed_until(history.calls[grant.call], None, taken=False) > now()) is is_believed
