"""The reason that another client has given cannot forge a log line or control a terminal."""

from __future__ import annotations

import pytest

import holdfast.sync
from holdfast import Deadlock, LockLost, Reason, SessionLost
from holdfast.testing.fixtures import holdfast_sync_sim

__all__ = ["holdfast_sync_sim"]

RAW = "ü 注\\ \n\r\x1b[2J\x7f\x9b\u2028\u202e\u2066"
ESCAPED = r"ü 注\ \n\r\x1b[2J\x7f\x9b\u2028\u202e\u2066"


def lose_to_steal() -> LockLost:
    with pytest.raises(LockLost) as raised, holdfast.sync.connect().lock("a"):
        holdfast.sync.connect().steal("a", now=True, reason=RAW).release()
    return raised.value


def test_reason_of_a_steal_is_escaped_in_the_message_but_not_in_the_attribute(holdfast_sync_sim):
    error = lose_to_steal()
    assert str(error).endswith(f"stolen: {ESCAPED}")
    assert repr(error).isprintable()
    assert error.text == LockLost(*error.args).text == RAW


@pytest.mark.parametrize("error", [SessionLost(Reason.FORCED, (), RAW), Deadlock("a", (), RAW)])
def test_text_of_other_errors_is_escaped(error):
    assert str(error).endswith(f": {ESCAPED}")


def test_reason_of_a_steal_is_escaped_in_the_log(holdfast_sync_sim, caplog):
    lose_to_steal()
    assert caplog.messages == [f"lost lock 'a': STOLEN ({ESCAPED})"]
