"""Objects refuse late writes, on the S3 server of moto and on MinIO."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import holdfast
from holdfast.fencing import TokenTooOld, s3
from tests.sdk.fencing.pauses import ORDERS, wrong_totals
from tests.sdk.fencing.s3_server import BUCKET, connect, minio_server, needs_minio, s3_server

MINIO = pytest.param(minio_server, marks=[pytest.mark.long, needs_minio])
RUNS = len(ORDERS)
"""A request takes 12 ms of CPU here. The hundred runs are in test_stopped_holder.py."""


@pytest.fixture(scope="module", params=[s3_server, MINIO])
def server(request: pytest.FixtureRequest) -> Iterator[str]:
    with request.param() as url:
        yield url


@pytest.fixture
def store(server: str) -> Iterator[Any]:
    store = connect(server)
    yield store
    for key in keys(store):
        store.delete_object(Bucket=BUCKET, Key=key)
    store.close()


def keys(store: Any) -> list[str]:
    return [row["Key"] for row in store.list_objects_v2(Bucket=BUCKET).get("Contents", [])]


class Total:
    def __init__(self, store: Any) -> None:
        self.store = store

    def read(self, token: int) -> int:
        return int(s3.read(self.store, BUCKET, "total", token) or 0)

    def write(self, value: int, token: int) -> None:
        s3.write(self.store, BUCKET, "total", str(value).encode(), token)


class Unfenced(Total):
    def read(self, token: int) -> int:
        return int(self.store.get_object(Bucket=BUCKET, Key="total")["Body"].read())

    def write(self, value: int, token: int) -> None:
        self.store.put_object(Bucket=BUCKET, Key="total", Body=str(value).encode())


def test_a_paused_holder_corrupts_only_what_is_not_fenced(store: Any) -> None:
    assert wrong_totals(Total(store), RUNS) == 0
    assert len(keys(store)) == 2  # nothing is left of old contents
    unfenced = Unfenced(store)
    unfenced.write(0, 0)
    assert wrong_totals(unfenced, RUNS) == RUNS


class Paused:
    """A client that does something else first when it is about to put an object on a condition."""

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
def test_a_pause_between_the_look_and_the_write_is_noticed(store: Any, is_there: bool) -> None:
    """Also if the next holder has written the same content."""
    if is_there:
        s3.write(store, BUCKET, "total", b"same", 5)
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"same", 6))
    with pytest.raises(TokenTooOld, match="token 5 is too old for 'total', which has seen 6"):
        s3.write(late, BUCKET, "total", b"late", 5)
    assert s3.read(store, BUCKET, "total") == b"same"
    assert len(keys(store)) == 2


def test_a_pause_of_the_same_holder_hinders_nobody(store: Any) -> None:
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"one", 5))
    s3.write(late, BUCKET, "total", b"two", 5)
    late = Paused(store, lambda: s3.write(store, BUCKET, "total", b"three", 5))
    assert s3.read(late, BUCKET, "total", 6) == b"three"
    assert len(keys(store)) == 2


class Forgetful(Paused):
    """A client whose first conditional put succeeds, which it does not hear: so it tries again, as boto3 does."""

    def put_object(self, **arguments: Any) -> Any:
        if self._meanwhile and {"IfMatch", "IfNoneMatch"} & arguments.keys():
            self._meanwhile = None
            self._store.put_object(**arguments)
        return self._store.put_object(**arguments)


def test_a_lost_answer_does_not_matter(store: Any) -> None:
    for key in ("new", "new"):
        s3.write(Forgetful(store, lambda: None), BUCKET, key, b"x", 5)
        assert s3.read(store, BUCKET, key) == b"x"
    s3.remove(Forgetful(store, lambda: None), BUCKET, "new", 5)
    assert s3.read(store, BUCKET, "new") is None


def test_the_token_outlives_the_content(store: Any) -> None:
    s3.write(store, BUCKET, "total", b"x", 2**62)
    s3.remove(store, BUCKET, "total", 2**62)
    assert s3.read(store, BUCKET, "total") is None
    assert keys(store) == ["total"]
    for late in (lambda: s3.remove(store, BUCKET, "total", 7), lambda: s3.read(store, BUCKET, "total", 7)):
        with pytest.raises(TokenTooOld):
            late()


def test_a_content_that_was_lost_is_an_error(store: Any) -> None:
    s3.write(store, BUCKET, "total", b"x", 1)
    store.delete_object(Bucket=BUCKET, Key=next(key for key in keys(store) if key != "total"))
    with pytest.raises(store.exceptions.NoSuchKey):
        s3.read(store, BUCKET, "total")


def test_an_object_of_somebody_else_is_left_alone(store: Any) -> None:
    for body in (b"7", b"text", b'{"token": 1}'):
        store.put_object(Bucket=BUCKET, Key="total", Body=body)
        with pytest.raises(
            ValueError, match=r"was not written by holdfast.fencing.s3: delete it, or choose another key"
        ):
            s3.write(store, BUCKET, "total", b"x", 1)
    assert store.get_object(Bucket=BUCKET, Key="total")["Body"].read() == body


def test_a_missing_bucket_is_the_clients_error(store: Any) -> None:
    with pytest.raises(store.exceptions.NoSuchBucket):
        s3.write(store, "none", "total", b"x", 1)


@pytest.mark.parametrize("server", [MINIO], indirect=True)
async def test_of_tasks_that_write_at_once_the_newest_token_wins(store: Any) -> None:
    """Only a real server shows that it compares and writes in one step."""
    for run in range(40):
        key, tokens = f"key{run // 2}", range(8 * run + 8, 8 * run, -1)
        writes = [asyncio.to_thread(s3.write, store, BUCKET, key, b"%d" % token, token) for token in tokens]
        results = await asyncio.gather(*writes, return_exceptions=True)
        assert all(isinstance(result, TokenTooOld | None) for result in results), results
        assert s3.read(store, BUCKET, key) == b"%d" % max(tokens)
    assert len(keys(store)) == 40  # a pointer and a content for each key


def test_what_is_no_blocking_client_is_refused() -> None:
    class OfTasks:
        async def __aenter__(self) -> None: ...
        async def get_object(self) -> None: ...

    for store in ("s3://bucket", OfTasks()):
        for call, arguments in ((s3.read, ()), (s3.write, (b"x", 1)), (s3.remove, (1,))):
            with pytest.raises(holdfast.InvalidArgument, match=r"needs boto3.client.*to_thread"):
                call(store, BUCKET, "total", *arguments)
