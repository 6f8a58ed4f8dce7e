"""Fixtures for moto's S3 server and MinIO, and totals that are stored in S3."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from holdfast.fencing import s3
from tests.sdk.fencing.s3_server import BUCKET, connect, minio_server, needs_minio, s3_server

MINIO = pytest.param(minio_server, marks=[pytest.mark.long, needs_minio])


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
