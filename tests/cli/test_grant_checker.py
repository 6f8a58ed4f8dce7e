"""The guarantee violations that a load test detects in the grants that it receives."""

from __future__ import annotations

from holdfast_cli.bench.grant_checker import GrantChecker


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def test_consecutive_holders_with_rising_tokens_are_accepted() -> None:
    checker = GrantChecker(Clock())
    for token in (3, 5, 9):
        assert not checker.granted("a", token, 130.0)
        checker.release("a", token)


def test_second_holder_of_a_lock_is_reported() -> None:
    checker = GrantChecker(Clock())
    assert not checker.granted("a", 3, 130.0)
    assert not checker.granted("b", 3, 130.0)
    assert checker.granted("a", 4, 130.0).startswith("granted twice: 'a' with token 4 while held by 3")


def test_duplicate_token_is_reported_even_for_a_semaphore() -> None:
    checker = GrantChecker(Clock())
    assert not checker.granted("a", 3, 130.0, 1, 5)
    assert checker.granted("a", 3, 130.0, 1, 5).startswith("granted twice")


def test_grant_after_an_expired_lease_is_accepted() -> None:
    clock = Clock()
    checker = GrantChecker(clock)
    assert not checker.granted("a", 3, 130.0)
    clock.now_s = 130.0
    assert not checker.granted("a", 4, 160.0)


def test_token_that_does_not_increase_is_reported() -> None:
    checker = GrantChecker(Clock())
    assert not checker.granted("a", 3, 130.0)
    checker.release("a", 3)
    assert checker.granted("a", 3, 130.0) == "the token did not increase: 'a' has 3 after 3"
    checker.release("a", 3)
    assert checker.granted("a", 2, 130.0) == "the token did not increase: 'a' has 2 after 3"


def test_semaphore_permits_are_summed_and_tokens_may_arrive_in_any_order() -> None:
    checker = GrantChecker(Clock())
    assert not checker.granted("s", 8, 130.0, 3, 8)
    assert not checker.granted("s", 7, 130.0, 5, 8)
    assert checker.granted("s", 9, 130.0, 1, 8).startswith("granted twice: 's' with token 9 while held by 7, 8 (8 of 8")
    checker.release("s", 9)
    checker.release("s", 8)
    assert not checker.granted("s", 10, 130.0, 3, 8)
