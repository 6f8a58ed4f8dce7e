"""Errors keep their attributes when pickled, and ``holdfast`` exports every error that a caller can get."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

import pytest
from celery import Celery

import holdfast
from holdfast.core.agent.pool import ConnectionLost, NotHeard
from holdfast.core.refusals import refusal
from holdfast.errors import (
    HoldfastError,
    LockLost,
    LockTimeout,
    Moved,
    NoSuchGroup,
    NotLeader,
    SessionLost,
    WrongCluster,
    after_a_change,
)
from holdfast.fencing import TokenTooOld
from holdfast.fencing.files import GuardTimeout
from holdfast_common.protocol.errors import Code, error_from_code
from holdfast_common.protocol.frames import Reason, Status
from tests.system.released.checkout import LAST_RELEASE, RELEASE_0_11, check_out, environment_of

pytestmark = pytest.mark.suite("test-integration")

BETWEEN_SERVERS = {Moved, NoSuchGroup, NotLeader, WrongCluster}
OF_AGENTS = {ConnectionLost, NotHeard}
"""Errors that callers only see as ``OutcomeUnknown``."""
REPICKLE = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"


def kinds(root: type[HoldfastError] = HoldfastError) -> Iterator[type[HoldfastError]]:
    yield root
    for kind in root.__subclasses__():
        if kind.__module__.partition(".")[0] in ("holdfast", "holdfast_common"):
            yield from kinds(kind)


def as_made() -> list[HoldfastError]:
    """Return at least one instance of every error class, created in the same way as in clients and servers."""
    made = [
        LockLost("orders/7", 5, Reason.STOLEN, "maintenance"),
        SessionLost(Reason.FORCED, ("orders/7", "orders/8"), "left over"),
        refusal(Status.BUSY, None, "orders/7", 1.5),
        refusal(Status.BUSY, None, "orders/7", None),
        refusal(Status.ALREADY_HELD, None, "orders/7", None),
        refusal(Status.CAPACITY_MISMATCH, (3, 4), "orders/7", None),
        refusal(Status.QUOTA_HELD, 100, "orders/7", None),
        refusal(Status.QUOTA_TTL, 1000, "orders/7", None),
        LockLost("""it's "a" \\ name""", 5, Reason.EXPIRED),
        LockTimeout("it's", 1e-5).held_by(5, 2, None, "10.0.0.1"),
        holdfast.NotDue("report"),
        holdfast.NotDue("report", running=True),
        holdfast.Deadlock("a", ("a", "b"), "first line\nsecond line"),
        holdfast.QuotaExceeded("held", None),
        TokenTooOld("orders/7", 5, 6),
        GuardTimeout("orders/7", 1.5),
        *(error_from_code(code, "why", 250, "rate", 100) for code in Code),
    ]
    known = {type(error) for error in made}
    return made + [kind("why") for kind in sorted(set(kinds()), key=repr) if kind not in known]


def content(error: BaseException) -> tuple[object, ...]:
    return type(error), str(error), error.args, vars(error)


@pytest.mark.parametrize("error", as_made(), ids=lambda error: type(error).__name__)
def test_pickled_or_copied_error_keeps_all_attributes(error: HoldfastError) -> None:
    error.definite = False
    error.add_note("seen by a caller")
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        assert content(pickle.loads(pickle.dumps(error, protocol))) == content(error)
    assert content(copy.copy(error)) == content(error) == content(copy.deepcopy(error))


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_errors_keep_class_message_and_main_attributes_in_celery_results(serializer: str) -> None:
    not_in_message = {"names", "holder", "holder_token", "holder_count", "retry_after_ms", "definite"}
    with Celery(backend="cache+memory://", set_as_current=False) as app:
        app.conf.update(result_serializer=serializer, result_accept_content=[serializer])
        for error in as_made():
            app.backend.mark_as_failure(serializer, error)
            received = app.backend.get_result(serializer)
            assert (type(received), str(received)) == (type(error), str(error))
            if not isinstance(error, holdfast.Throttled):
                for name in vars(error).keys() - not_in_message:
                    assert getattr(received, name) == getattr(error, name), error


def fail_with(error: HoldfastError) -> None:
    raise error


def test_errors_pass_through_process_pool_in_both_directions() -> None:
    with ProcessPoolExecutor(1) as pool:
        sent = as_made()
        for error, future in [(error, pool.submit(fail_with, error)) for error in sent]:
            assert content(future.exception(30) or AssertionError("nothing was raised")) == content(error)


@pytest.mark.parametrize("release", [RELEASE_0_11, LAST_RELEASE])
def test_pickled_errors_pass_through_an_earlier_release_in_both_directions(release: str, tmp_path) -> None:
    """Task queues may have stored the pickles of 0.11.0, which name other modules."""
    sent = [error for error in as_made() if type(error).__name__ in holdfast.__all__]
    sent.append(LockTimeout("a", 1.0).held_by(5, 2, holdfast.ProcessInfo(host="web-1"), "10.0.0.1"))
    pickled = pickle.dumps(sent)
    # The second process has not imported the SDK when it starts to load.
    for environment in (environment_of(check_out(release, tmp_path)), None):
        pickled = subprocess.check_output([sys.executable, "-c", REPICKLE], input=pickled, env=environment, timeout=60)
    assert list(map(content, pickle.loads(pickled))) == list(map(content, sent))


def test_celery_result_of_0_11_0_keeps_its_class() -> None:
    stored = {"exc_type": "Unavailable", "exc_message": ["why"], "exc_module": "holdfast.protocol.errors"}
    with Celery(backend="cache+memory://", set_as_current=False) as app:
        assert type(app.backend.exception_to_python(stored)) is holdfast.Unavailable


def test_error_after_partial_change_keeps_message_and_is_not_definite() -> None:
    error = LockTimeout("orders/7", 1.0)
    with pytest.raises(LockTimeout, match="orders/7") as caught, after_a_change():
        raise error
    assert (caught.value.definite, error.definite) == (False, True)


def test_package_exports_every_error_that_callers_can_get() -> None:
    """The errors of fenced stores are the exception, because ``holdfast.fencing`` and its modules export them."""
    offered = {getattr(holdfast, name) for name in holdfast.__all__} | {TokenTooOld, GuardTimeout}
    assert set(kinds()) - offered == BETWEEN_SERVERS | OF_AGENTS


def test_quota_on_the_size_of_data_names_the_fix_once() -> None:
    error = holdfast.QuotaExceeded("metadata_bytes", 16)
    assert str(error).startswith("metadata_bytes may be at most 16: shorten the metadata or the checkpoint, or ask")
    for text in (*error.args, str(error)):
        rebuilt = holdfast.QuotaExceeded(text)
        assert (rebuilt.which, rebuilt.limit, str(rebuilt)) == ("metadata_bytes", 16, str(error))
