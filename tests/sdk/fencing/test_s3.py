"""Tests that S3 objects reject late writes, using moto's S3 server and MinIO."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import holdfast
from holdfast.fencing import TokenTooOld, s3
from tests.sdk.fencing.pauses import ORDERS, wrong_totals
from tests.sdk.fencing.s3_server import BUCKET
from tests.sdk.fencing.s3_store import MINIO, Total, Unfenced, keys, server, store

__all__ = ["server", "store"]  # fixtures

RUNS = len(ORDERS)
"""A request takes 12 ms of CPU here. The hundred runs are in test_stopped_holder.py."""


def test_paused_holder_corrupts_only_unfenced_data(store: Any) -> None:
    assert wrong_totals(Total(store), RUNS) == 0
    assert len(keys(store)) == 2  # nothing is left of old contents
    unfenced = Unfenced(store)
    unfenced.write(0, 0)
    assert wrong_totals(unfenced, RUNS) == RUNS


class Paused:
    """A client that runs a callback just before its conditional put."""

    def __init__(self, store: Any, meanwhile: Callable[[], None]) -> None:
        self._store = store
        self._meanwhile: Callable[[], None] | None = meanwhile

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def put_object(self, **arguments: Any) -> Any:
        if self._meanwhile and {"IfMatch", "IfNoneMatch"} & arguments.keys():
            meanwhile, self._meanwhile = self._meanwhile, None
            meanwhile()
        return self._store.put_object(**arguments)


@pytest.mark.parametrize("is_there", [True, False])
def test_newer_token_between_read_and_put_is_detected(store: Any, is_there: bool) -> None:
    """This also applies if the next holder has written the same content."""
    if is_there:
        s3.write(store, BUCKET, "total", b"same", 5)
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"same", 6))
    with pytest.raises(TokenTooOld, match="token 5 is too old for 'total', which has seen 6"):
        s3.write(late, BUCKET, "total", b"late", 5)
    assert s3.read(store, BUCKET, "total") == b"same"
    assert len(keys(store)) == 2


def test_concurrent_write_with_same_token_does_not_fail_write(store: Any) -> None:
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"one", 5))
    s3.write(late, BUCKET, "total", b"two", 5)
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"three", 5))
    assert s3.read(late, BUCKET, "total", 6) == b"three"
    assert len(keys(store)) == 2


class Forgetful(Paused):
    """A client that loses the response to its first conditional put and retries it, as boto3 does."""

    def put_object(self, **arguments: Any) -> Any:
        if self._meanwhile and {"IfMatch", "IfNoneMatch"} & arguments.keys():
            self._meanwhile = None
            self._store.put_object(**arguments)
        return self._store.put_object(**arguments)


def test_write_succeeds_despite_lost_response(store: Any) -> None:
    for key in ("new", "new"):
        s3.write(Forgetful(store, lambda: None), BUCKET, key, b"x", 5)
        assert s3.read(store, BUCKET, key) == b"x"
    s3.remove(Forgetful(store, lambda: None), BUCKET, "new", 5)
    assert s3.read(store, BUCKET, "new") is None


def test_token_survives_removal_of_content(store: Any) -> None:
    s3.write(store, BUCKET, "total", b"x", 2**62)
    s3.remove(store, BUCKET, "total", 2**62)
    assert s3.read(store, BUCKET, "total") is None
    assert keys(store) == ["total"]
    for late in (lambda: s3.remove(store, BUCKET, "total", 7), lambda: s3.read(store, BUCKET, "total", 7)):
        with pytest.raises(TokenTooOld):
            late()


def test_missing_content_object_raises_error(store: Any) -> None:
    s3.write(store, BUCKET, "total", b"x", 1)
    store.delete_object(Bucket=BUCKET, Key=next(key for key in keys(store) if key != "total"))
    with pytest.raises(store.exceptions.NoSuchKey):
        s3.read(store, BUCKET, "total")


def test_unfenced_object_is_not_overwritten(store: Any) -> None:
    for body in (b"7", b"text", b'{"token": 1}'):
        store.put_object(Bucket=BUCKET, Key="total", Body=body)
        with pytest.raises(
            ValueError, match=r"was not written by holdfast.fencing.s3: delete it, or choose another key"
        ):
            s3.write(store, BUCKET, "total", b"x", 1)
    assert store.get_object(Bucket=BUCKET, Key="total")["Body"].read() == body


def test_missing_bucket_raises_boto3_error(store: Any) -> None:
    with pytest.raises(store.exceptions.NoSuchBucket):
        s3.write(store, "none", "total", b"x", 1)


@pytest.mark.parametrize("server", [MINIO], indirect=True)
async def test_newest_token_wins_among_concurrent_writers(store: Any) -> None:
    """Only a real server shows that the comparison and the write are atomic."""
    for run in range(40):
        key, tokens = f"key{run // 2}", range(8 * run + 8, 8 * run, -1)
        writes = [asyncio.to_thread(s3.write, store, BUCKET, key, b"%d" % token, token) for token in tokens]
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert all(isinstance(result, TokenTooOld | None) for result in results), results
        assert s3.read(store, BUCKET, key) == b"%d" % max(tokens)
    assert len(keys(store)) == 40  # a pointer and a content for each key


def test_store_other_than_boto3_client_is_rejected() -> None:
    class OfTasks:
        async def __aenter__(self) -> None: ...
        async def get_object(self) -> None: ...

    for invalid in ("s3://bucket", OfTasks()):
        for call, arguments in ((s3.read, ()), (s3.write, (b"x", 1)), (s3.remove, (1,))):
            with pytest.raises(holdfast.InvalidArgument, match=r"must be boto3.client.*to_thread"):
                call(invalid, BUCKET, "total", *arguments)
