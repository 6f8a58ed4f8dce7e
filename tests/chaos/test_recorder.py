"""Tests for the outcomes that the recorder gives to failed calls."""

from __future__ import annotations

import pytest

from holdfast import LockTimeout

from .recorder import Wish, ended_by_sdk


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
