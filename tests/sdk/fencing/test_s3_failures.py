"""The S3 helper keeps the content and reports the truth when connections break or the store refuses requests."""

from __future__ import annotations

import itertools
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from botocore.exceptions import BotoCoreError, ClientError, EndpointConnectionError

from holdfast import Conflict, OutcomeUnknown
from holdfast.fencing import TokenTooOld, s3
from tests.sdk.fencing.cutting_proxy import CuttingProxy, every_cut
from tests.sdk.fencing.released import released_helper
from tests.sdk.fencing.s3_server import BUCKET, connect, s3_server
from tests.sdk.fencing.s3_store import MINIO, keys, server, store  # noqa: F401 - fixtures

pytestmark = pytest.mark.long

# ruff: noqa: F811 - tests name the imported fixtures


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    instant = SimpleNamespace(sleep=lambda seconds: None, time=time.time)
    monkeypatch.setattr("botocore.endpoint.time", instant)
    monkeypatch.setattr(s3, "time", instant)


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return released_helper("s3", tmp_path_factory.mktemp("released"))


class Intercepted:
    """A client that passes calls to ``hooks[method](send, **arguments)``, where ``send`` is the real method."""

    def __init__(self, store, **hooks):
        self._store = store
        self._hooks = hooks

    def __getattr__(self, name):
        real = getattr(self._store, name)
        return (lambda **arguments: self._hooks[name](real, **arguments)) if name in self._hooks else real


def refusal(code, retries=0):
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": {"RetryAttempts": retries}}, "Operation")


def is_conditional(arguments):
    return bool({"IfMatch", "IfNoneMatch"} & arguments.keys())


def losing_a_response(store, meanwhile, *, retries=0):
    """Return a client that sends its first conditional put twice. ``retries`` is what boto3 knows of that."""
    pending = [meanwhile]

    def put_object(send, **arguments):
        if not (pending and is_conditional(arguments)):
            return send(**arguments)
        send(**arguments)
        pending.pop()()
        raise refusal("PreconditionFailed", retries)

    return Intercepted(store, put_object=put_object)


# Lost requests and responses.

OPERATIONS = {
    "create": (None, b"new", lambda store, key: s3.write(store, BUCKET, key, b"new", 6)),
    "replace": (b"old", b"new", lambda store, key: s3.write(store, BUCKET, key, b"new", 6)),
    "remove": (b"old", None, lambda store, key: s3.remove(store, BUCKET, key, 6)),
    "read": (b"old", b"old", lambda store, key: s3.read(store, BUCKET, key, 6)),
}


@pytest.mark.long
@pytest.mark.parametrize("server", [pytest.param(s3_server, marks=pytest.mark.soak), MINIO], indirect=True)
@pytest.mark.parametrize("retries", [0, 2])
@pytest.mark.parametrize("next_holder", ["waits", "reads", "writes", "removes"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_connection_cut_at_any_point_leaves_old_or_new_content_and_reports_a_truthful_result(
    server, store, operation, next_holder, retries
):
    old, new, run = OPERATIONS[operation]
    seen = {}

    def meanwhile():
        if next_holder != "waits":
            seen[key] = s3.read(store, BUCKET, key, 7)
        if next_holder == "writes":
            s3.write(store, BUCKET, key, b"next", 7)
        if next_holder == "removes":
            s3.remove(store, BUCKET, key, 7)

    with (
        CuttingProxy(server.removeprefix("http://")) as proxy,
        closing(connect(f"http://{proxy.address}", retries=retries)) as cut_store,
    ):
        for cut in every_cut():
            key = f"{cut.when}{cut.request}"
            if old is not None:
                s3.write(store, BUCKET, key, old, 5)
            with proxy.cutting(cut, meanwhile):
                try:
                    result = run(cut_store, key)
                except (TokenTooOld, BotoCoreError) as error:
                    result = error
            final = s3.read(store, BUCKET, key)
            left_by_us = seen.get(key, final)
            if isinstance(result, BotoCoreError):
                assert retries == 0, cut
                assert left_by_us in (old, new), cut
            elif isinstance(result, TokenTooOld):
                assert (key in seen, left_by_us) == (True, old), cut
            else:
                assert (result, left_by_us) == (old if operation == "read" else None, new), cut
            if key in seen:
                assert final == {"reads": left_by_us, "writes": b"next", "removes": None}[next_holder], cut
            if retries:
                contents = [each for each in keys(store) if each.startswith(f"{key}.fenced/")]
                assert len(contents) == (final is not None), cut


def test_write_with_lost_response_survives_a_read_by_the_next_holder(store):
    s3.write(store, BUCKET, "total", b"old", 5)
    s3.write(losing_a_response(store, lambda: s3.read(store, BUCKET, "total", 7)), BUCKET, "total", b"new", 6)
    assert s3.read(store, BUCKET, "total") == b"new"
    assert len(keys(store)) == 2


@pytest.mark.parametrize("token", [6, 7], ids=["same holder", "next holder"])
def test_change_with_lost_response_is_not_repeated_after_another_write(store, token):
    for key, (_, _, run) in itertools.islice(OPERATIONS.items(), 1, 3):
        s3.write(store, BUCKET, key, b"old", 5)
        run(losing_a_response(store, lambda key=key: s3.write(store, BUCKET, key, b"later", token)), key)
        assert s3.read(store, BUCKET, key) == b"later"


@pytest.mark.long
@pytest.mark.parametrize("writes", [16, 17])
def test_lost_response_has_an_unknown_outcome_only_if_later_writes_overflow_the_history(store, writes):
    def meanwhile():
        for _ in range(writes):
            s3.write(store, BUCKET, "total", b"later", 7)

    late = losing_a_response(store, meanwhile, retries=1)
    if writes == 16:
        s3.write(late, BUCKET, "total", b"new", 6)
    else:
        with pytest.raises(OutcomeUnknown, match="may or may not"):
            s3.write(late, BUCKET, "total", b"new", 6)
    assert s3.read(store, BUCKET, "total") == b"later"


def test_content_is_kept_for_a_put_that_arrives_after_the_write_reported_an_error(store):
    delayed = []

    def put_object(send, **arguments):
        if not is_conditional(arguments):
            return send(**arguments)
        delayed.append(arguments)
        raise EndpointConnectionError(endpoint_url="store")

    with pytest.raises(EndpointConnectionError, match="may or may not have been changed"):
        s3.write(Intercepted(store, put_object=put_object), BUCKET, "total", b"new", 6)
    store.put_object(**delayed.pop())
    assert s3.read(store, BUCKET, "total") == b"new"


def test_failed_cleanup_is_logged_and_does_not_fail_the_write(store, caplog):
    def delete_object(send, **arguments):
        raise refusal("AccessDenied")

    s3.write(store, BUCKET, "total", b"old", 5)
    s3.write(Intercepted(store, delete_object=delete_object), BUCKET, "total", b"new", 5)
    assert s3.read(store, BUCKET, "total") == b"new"
    assert "could not delete the unused object 'total.fenced/5-" in caplog.text


def test_write_to_a_copied_pointer_keeps_the_content_of_the_original(store):
    s3.write(store, BUCKET, "total", b"original", 5)
    store.copy_object(Bucket=BUCKET, Key="copy", CopySource=f"{BUCKET}/total")
    s3.write(store, BUCKET, "copy", b"changed", 6)
    assert s3.read(store, BUCKET, "total") == b"original"


def test_large_foreign_object_is_refused(store):
    store.put_object(Bucket=BUCKET, Key="total", Body=b'{"token": 1, "content": null}'.ljust(65536))
    assert s3.read(store, BUCKET, "total") is None
    store.put_object(Bucket=BUCKET, Key="total", Body=b'{"token": 1, "content": null}'.ljust(65537))
    with pytest.raises(ValueError, match="was not written by holdfast"):
        s3.read(store, BUCKET, "total")


# Stores that refuse conditions.


def test_store_that_only_matches_unquoted_etags_works(store):
    def put_object(send, **arguments):
        if arguments.get("IfMatch", "").startswith('"'):
            raise refusal("PreconditionFailed")
        if "IfMatch" in arguments:
            arguments["IfMatch"] = f'"{arguments["IfMatch"]}"'
        return send(**arguments)

    ceph = Intercepted(store, put_object=put_object)
    s3.write(ceph, BUCKET, "total", b"1", 5)
    s3.write(ceph, BUCKET, "total", b"2", 6)
    assert s3.read(ceph, BUCKET, "total", 7) == b"2"
    with pytest.raises(TokenTooOld):
        s3.remove(ceph, BUCKET, "total", 6)
    s3.remove(ceph, BUCKET, "total", 7)
    assert keys(store) == ["total"]


@pytest.mark.parametrize(
    ("code", "retries", "puts", "error"),
    [
        ("PreconditionFailed", 0, 4, Conflict),
        ("PreconditionFailed", 1, 4, OutcomeUnknown),
        pytest.param("ConditionalRequestConflict", 0, 40, Conflict, marks=pytest.mark.long),
    ],
)
def test_write_gives_up_if_the_store_refuses_every_conditional_request(store, code, retries, puts, error):
    refused = []

    def put_object(send, **arguments):
        if not is_conditional(arguments):
            return send(**arguments)
        refused.append(arguments)
        assert len(refused) <= puts
        raise refusal(code, retries)

    s3.write(store, BUCKET, "total", b"old", 5)
    with pytest.raises(error, match="must support If-Match"):
        s3.write(Intercepted(store, put_object=put_object), BUCKET, "total", b"new", 6)
    assert len(refused) == puts
    assert s3.read(store, BUCKET, "total") == b"old"
    assert len(keys(store)) == (2 if error is Conflict else 3)


@pytest.mark.long
@pytest.mark.parametrize("operation", ["write", "claim", "read"])
def test_operation_that_always_loses_the_race_gives_up(store, operation):
    def overtaken(send, **arguments):
        if is_conditional(arguments) or (operation == "read" and arguments["Key"] != "total"):
            s3.write(store, BUCKET, "total", b"faster", 5)
        return send(**arguments)

    s3.write(store, BUCKET, "total", b"old", 5)
    slow = Intercepted(store, put_object=overtaken, get_object=overtaken)
    run = {
        "write": lambda: s3.write(slow, BUCKET, "total", b"slow", 5),
        "claim": lambda: s3.read(slow, BUCKET, "total", 6),
        "read": lambda: s3.read(slow, BUCKET, "total"),
    }[operation]
    with pytest.raises(Conflict, match="each of 40 attempts"):
        run()
    assert s3.read(store, BUCKET, "total") == b"faster"
    assert len(keys(store)) == 2


# Missing permissions.


def get_without_list_bucket(send, **arguments):
    try:
        return send(**arguments)
    except ClientError:
        raise refusal("AccessDenied") from None


def test_holder_without_permission_to_list_the_bucket_can_use_new_keys(store):
    limited = Intercepted(store, get_object=get_without_list_bucket)
    s3.write(limited, BUCKET, "written", b"x", 5)
    s3.remove(limited, BUCKET, "removed", 5)
    assert s3.read(limited, BUCKET, "read", 5) is None
    assert s3.read(limited, BUCKET, "written") == b"x"
    for key in ("written", "removed", "read"):
        with pytest.raises(TokenTooOld):
            s3.write(limited, BUCKET, key, b"late", 4)
    with pytest.raises(ClientError, match=r"Allow s3:GetObject on 'missing' and s3:ListBucket on 'bucket'"):
        s3.read(limited, BUCKET, "missing")


def test_unreadable_object_is_not_taken_for_a_missing_one(store):
    def get_object(send, **arguments):
        raise refusal("AccessDenied")

    s3.write(store, BUCKET, "total", b"old", 7)
    for _, _, run in OPERATIONS.values():
        with pytest.raises(ClientError, match="Allow s3:GetObject"):
            run(Intercepted(store, get_object=get_object), "total")
    assert s3.read(store, BUCKET, "total", 7) == b"old"


@pytest.mark.parametrize("may_list", [True, False])
def test_reader_that_races_with_the_cleanup_gets_the_new_content(store, may_list):
    gets = itertools.count(1)

    def get_object(send, **arguments):
        if next(gets) == 2:
            s3.write(store, BUCKET, "total", b"new", 5)
        return send(**arguments) if may_list else get_without_list_bucket(send, **arguments)

    s3.write(store, BUCKET, "total", b"old", 5)
    assert s3.read(Intercepted(store, get_object=get_object), BUCKET, "total") == b"new"


# Release 0.4.0.


@pytest.mark.long
def test_released_and_current_versions_of_the_helper_share_an_object(store, released):
    for token, (writer, reader) in enumerate([(released, s3), (s3, released)] * 2, 1):
        writer.write(store, BUCKET, "total", b"%d" % token, 2 * token)
        assert reader.read(store, BUCKET, "total", 2 * token + 1) == b"%d" % token
        with pytest.raises(TokenTooOld):
            writer.remove(store, BUCKET, "total", 2 * token)
    assert len(keys(store)) == 2


@pytest.mark.long
def test_lost_response_does_not_lose_content_when_a_released_version_uses_the_same_object(store, released):
    late = losing_a_response(store, lambda: released.read(store, BUCKET, "total", 7), retries=1)
    s3.write(late, BUCKET, "total", b"new", 6)
    assert s3.read(store, BUCKET, "total") == b"new"
    late = losing_a_response(store, lambda: released.write(store, BUCKET, "total", b"later", 8), retries=1)
    with pytest.raises(OutcomeUnknown):
        s3.write(late, BUCKET, "total", b"newer", 8)
    assert s3.read(store, BUCKET, "total") == b"later"
