"""Clients that retry before the time that refusals name."""

from __future__ import annotations

from holdfast_router.sdk.connection import EARLY_MAX, RetryAbuse


def test_batches_sent_before_the_first_refusal_are_no_abuse() -> None:
    abuse = RetryAbuse()
    assert not any(abuse.refused(1, 1000, 0.0) for _ in range(1 + EARLY_MAX))
    assert abuse.refused(1, 1000, 0.5)


def test_a_client_that_retries_when_it_may_is_never_penalized() -> None:
    abuse = RetryAbuse()
    for at in range(4 * EARLY_MAX):
        assert not abuse.refused(1, 1000, float(at))


def test_waiting_once_is_enough() -> None:
    abuse = RetryAbuse()
    assert [abuse.refused(1, 1000, 0.0) for _ in range(2 + EARLY_MAX)][-1]
    assert not abuse.refused(1, 1000, 1.0)


def test_each_group_has_its_own_time() -> None:
    abuse = RetryAbuse()
    assert [abuse.refused(1, 1000, 0.0) for _ in range(2 + EARLY_MAX)][-1]
    assert not abuse.refused(2, 1000, 0.0)
