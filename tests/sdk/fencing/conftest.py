from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator

import psycopg
import pytest

from tests.support.postgresql_server import PostgreSQLServer


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[PostgreSQLServer]:
    server = PostgreSQLServer()
    yield server
    server.stop()


@pytest.fixture(scope="session")
def new_database(postgresql_server: PostgreSQLServer) -> Callable[[], str]:
    """Return a function that creates an empty database and returns its URL."""

    def create() -> str:
        name = f"test_{uuid.uuid4().hex}"
        with psycopg.connect(postgresql_server.url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return postgresql_server.url.replace("/postgres", f"/{name}")

    return create
