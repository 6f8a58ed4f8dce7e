"""Wraps a connection of each PostgreSQL library in one blocking interface."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from typing import Any

import asyncpg
import django
import psycopg
import pytest
import sqlalchemy
from django.conf import settings
from django.db import connections, transaction
from django.db.utils import ConnectionHandler
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from holdfast.fencing import postgresql
from tests.support.optional import module, needs


@dataclass
class Client:
    connection: Any
    execute: Callable[[str], Any]
    begin: Callable[[], Any]
    commit: Callable[[], Any]
    rollback: Callable[[], Any]
    wait: Callable[[Any], Any] = lambda result: result

    def commit_token(self, token: int) -> None:
        self.wait(postgresql.commit_token(self.connection, "total", token))

    def fence(self, token: int) -> None:
        self.wait(postgresql.fence(self.connection, "total", token))

    def run(self, sql: str) -> None:
        self.wait(self.execute(sql))

    @contextmanager
    def transaction(self, *, commit: bool) -> Iterator[None]:
        self.wait(self.begin())
        try:
            yield
        except Exception:
            with suppress(Exception):  # the connection may be lost
                self.wait(self.rollback())
            raise
        self.wait(self.commit() if commit else self.rollback())


def _implicit() -> None:
    """Do nothing: the library begins a transaction with the first statement."""


@contextmanager
def _event_loop() -> Iterator[Callable[[Any], Any]]:
    async def awaited(result: Any) -> Any:
        return await result if isawaitable(result) else result

    with asyncio.Runner() as runner:
        yield lambda result: runner.run(awaited(result))


@contextmanager
def _psycopg(url: str) -> Iterator[Client]:
    with closing(psycopg.connect(url)) as connection:
        yield Client(connection, connection.execute, _implicit, connection.commit, connection.rollback)


@contextmanager
def _psycopg2(url: str) -> Iterator[Client]:
    import psycopg2  # noqa: PLC0415 - optional

    with closing(psycopg2.connect(url)) as connection:
        yield Client(connection, connection.cursor().execute, _implicit, connection.commit, connection.rollback)


@contextmanager
def _psycopg_async(url: str) -> Iterator[Client]:
    with _event_loop() as wait, ExitStack() as stack:
        connection = wait(psycopg.AsyncConnection.connect(url))
        stack.callback(lambda: wait(connection.close()))
        yield Client(connection, connection.execute, _implicit, connection.commit, connection.rollback, wait)


@contextmanager
def _asyncpg(url: str) -> Iterator[Client]:
    with _event_loop() as wait, ExitStack() as stack:
        connection = wait(asyncpg.connect(url))
        stack.callback(lambda: wait(connection.close()))
        begin, commit, rollback = (partial(connection.execute, sql) for sql in ("BEGIN", "COMMIT", "ROLLBACK"))
        yield Client(connection, connection.execute, begin, commit, rollback, wait)


@contextmanager
def _sqlalchemy(url: str, driver: str, new_engine: Any, connect: Any) -> Iterator[Client]:
    with _event_loop() as wait, ExitStack() as stack:
        engine = new_engine(url.replace(":", f"+{driver}:", 1))
        stack.callback(lambda: wait(engine.dispose()))
        connection = wait(connect(engine))
        stack.callback(lambda: wait(connection.close()))

        def execute(sql: str) -> Any:
            return connection.execute(sqlalchemy.text(sql))

        yield Client(connection, execute, _implicit, connection.commit, connection.rollback, wait)


@contextmanager
def django_connection(url: str) -> Iterator[Any]:
    """Point Django's default connection at ``url``."""
    if not settings.configured:
        settings.configure()
        django.setup()
    parts = conninfo_to_dict(url)
    place = {"HOST": parts["host"], "PORT": parts["port"], "USER": parts["user"], "NAME": parts["dbname"]}
    handler = ConnectionHandler({"default": {"ENGINE": "django.db.backends.postgresql", **place}})
    connections["default"] = connection = handler["default"]
    try:
        yield connection
    finally:
        connection.close()


@contextmanager
def _django(url: str) -> Iterator[Client]:
    block = transaction.atomic()

    def end(rollback: bool) -> None:
        transaction.set_rollback(rollback)
        block.__exit__(None, None, None)

    with django_connection(url) as connection:
        yield Client(
            connection,
            lambda sql: connection.cursor().execute(sql),
            block.__enter__,
            partial(end, rollback=False),
            partial(end, rollback=True),
        )


_blocking = partial(_sqlalchemy, new_engine=sqlalchemy.create_engine)
_async = partial(_sqlalchemy, new_engine=create_async_engine)

CLIENTS: dict[str, Callable[[str], AbstractContextManager[Client]]] = {
    "psycopg": _psycopg,
    "psycopg2": _psycopg2,
    "psycopg, asyncio": _psycopg_async,
    "asyncpg": _asyncpg,
    "SQLAlchemy": partial(_blocking, driver="psycopg", connect=lambda engine: engine.connect()),
    "SQLAlchemy, session": partial(_blocking, driver="psycopg", connect=Session),
    "SQLAlchemy, session, psycopg2": partial(_blocking, driver="psycopg2", connect=Session),
    "SQLAlchemy, asyncio": partial(_async, driver="psycopg", connect=lambda engine: engine.connect()),
    "SQLAlchemy, asyncio, session": partial(_async, driver="asyncpg", connect=AsyncSession),
    "Django": _django,
}


def each_client(*, without: str = "") -> pytest.MarkDecorator:
    """Run a test with the name of each client as its argument ``library``."""
    names = [
        pytest.param(name, marks=[needs(module("psycopg2"))] if "psycopg2" in name else [])
        for name in CLIENTS
        if name != without
    ]
    return pytest.mark.parametrize("library", names)
