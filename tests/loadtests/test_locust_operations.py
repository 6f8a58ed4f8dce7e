"""How errors are classified as rejected, busy or failed, and when a release is retried."""

from __future__ import annotations

from math import inf
from typing import Any

import grpc
import pytest
from google.protobuf.any_pb2 import Any as Packed
from google.rpc import error_details_pb2, status_pb2

from holdfast.errors import LockTimeout, OutcomeUnknown, Overloaded, QuotaExceeded, Throttled
from holdfast.locust import Grant, Outcome, RequestFailed
from holdfast.locust import _grpc as grpc_client
from holdfast.locust import _sdk as sdk_client
from holdfast_cli.bench.grant_checker import GrantChecker
from loadtests.locust.operations import CheckedOperations

GRANT = Grant("a", 7, "hf1_x", 130.0)


class Scripted(CheckedOperations):
    """A user whose requests return, raise or call the given responses in order."""

    through = "http"

    def __init__(self, *answers: object) -> None:
        self.checker = GrantChecker()
        self.answers = list(answers)
        self.asked: list[str] = []
        self.faults: list[str] = []

    def _request(self, verb: str, **arguments: Any) -> Any:
        self.asked.append(verb)
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer() if callable(answer) else answer

    def report_violation(self, fault: str) -> None:
        self.faults.append(fault)


@pytest.mark.parametrize(
    ("error", "code", "outcome"),
    [
        (LockTimeout("a", 1.0), "lock-timeout", Outcome.BUSY),
        (Throttled("slowly", 70), "throttled", Outcome.TOO_MUCH),
        (QuotaExceeded("waiters", 5), "quota-exceeded", Outcome.TOO_MUCH),
        (Overloaded("full", 70), "overloaded", Outcome.NOT_NOW),
        (OutcomeUnknown("late"), "outcome-unknown", Outcome.FAILED),
    ],
)
def test_sdk_errors_map_to_the_service_error_codes(error: Any, code: str, outcome: Outcome) -> None:
    why = sdk_client.failure_of(error)
    assert (why.code, why.outcome) == (code, outcome)
    assert why.retry_after_ms == getattr(error, "retry_after_ms", 0)


def call_error(code: grpc.StatusCode, *details: Any) -> grpc.aio.AioRpcError:
    status = status_pb2.Status()
    for detail in details:
        packed = Packed()
        packed.Pack(detail)
        status.details.append(packed)
    trailing = grpc.aio.Metadata(("grpc-status-details-bin", status.SerializeToString()))
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, "why")


def test_grpc_errors_map_to_the_service_error_codes() -> None:
    retry = error_details_pb2.RetryInfo()
    retry.retry_delay.FromMilliseconds(70)
    error = call_error(grpc.StatusCode.RESOURCE_EXHAUSTED, error_details_pb2.ErrorInfo(reason="QUOTA_EXCEEDED"), retry)
    why = grpc_client.failure_of(error)
    assert (why.code, why.outcome, why.retry_after_ms) == ("quota-exceeded", Outcome.TOO_MUCH, 70)
    assert grpc_client.failure_of(call_error(grpc.StatusCode.UNAVAILABLE)).outcome is Outcome.FAILED
    rejected = call_error(grpc.StatusCode.UNAVAILABLE, error_details_pb2.ErrorInfo(reason="OVERLOADED"))
    assert grpc_client.failure_of(rejected).outcome is Outcome.NOT_NOW
    assert grpc_client.failure_of(call_error(grpc.StatusCode.DEADLINE_EXCEEDED)).outcome is Outcome.FAILED


def test_rejected_release_is_retried() -> None:
    user = Scripted(GRANT, RequestFailed("overloaded"), RequestFailed("unavailable"), None)
    user.release(user.acquire("a"))
    assert user.asked == ["acquire", "release", "release", "release"]


def test_failed_release_is_not_retried() -> None:
    user = Scripted(GRANT, RequestFailed("lock-lost"))
    grant = user.acquire("a")
    with pytest.raises(RequestFailed, match="lock-lost"):
        user.release(grant)
    assert user.asked == ["acquire", "release"]


def test_duplicate_grant_is_reported_as_a_violation() -> None:
    user = Scripted(GRANT, GRANT)
    user.acquire("a")
    user.acquire("a")
    assert len(user.faults) == 1


def test_second_holder_of_a_lock_block_is_the_only_violation() -> None:
    user = Scripted(Grant("a", 7, "", inf), Grant("a", 8, "", inf), None, None)
    with user.lock("a"):
        assert not user.faults
        with user.lock("a"):
            assert user.faults == ["granted twice: 'a' with token 8 while held by 7 (1 of 1 held)"]


def test_not_held_during_a_hold_is_reported_as_stale() -> None:
    user = Scripted(Grant("a", 7, "", inf), 1, 0, 0)
    user.acquire("a")
    assert (user.get("a"), user.get("b"), user.faults) == (1, 0, [])
    user.get("a")
    assert user.faults == ["stale \"not held\": 'a' was held with token 7 during the read"]


def test_not_held_between_two_holders_or_after_an_expiry_is_accepted() -> None:
    def hand_over() -> int:
        user.release(first)
        user.acquire("a")
        return 0

    user = Scripted(Grant("a", 7, "", inf), hand_over, None, Grant("a", 8, "", inf), Grant("b", 9, "", 0.0), 0)
    first = user.acquire("a")
    user.get("a")
    user.get(user.acquire("b").name)
    assert not user.faults
