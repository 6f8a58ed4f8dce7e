"""Tests the detection of clients that retry before their Retry-After has elapsed."""

from __future__ import annotations

from holdfast_router.sdk.connection import EARLY_RETRIES_MAX, RetryAbuse


def test_batches_sent_before_first_rejection_are_not_penalized() -> None:
    abuse = RetryAbuse()
    assert not any(abuse.record_refusal(1, 1000, 0.0) for _ in range(1 + EARLY_RETRIES_MAX))
    assert abuse.record_refusal(1, 1000, 0.5)


def test_client_that_honors_retry_after_is_never_penalized() -> None:
    abuse = RetryAbuse()
    for at in range(4 * EARLY_RETRIES_MAX):
        assert not abuse.record_refusal(1, 1000, float(at))


def test_honoring_retry_after_once_resets_the_count_of_early_retries() -> None:
    abuse = RetryAbuse()
    assert [abuse.record_refusal(1, 1000, 0.0) for _ in range(2 + EARLY_RETRIES_MAX)][-1]
    assert not abuse.record_refusal(1, 1000, 1.0)


def test_retry_after_is_tracked_per_group() -> None:
    abuse = RetryAbuse()
    assert [abuse.record_refusal(1, 1000, 0.0) for _ in range(2 + EARLY_RETRIES_MAX)][-1]
    assert not abuse.record_refusal(2, 1000, 0.0)
