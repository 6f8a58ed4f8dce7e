"""Runs a fenced transaction through each supported PostgreSQL library."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, TypeAlias

import asyncpg
import django.db
import psycopg
import sqlalchemy
from django.db import transaction
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from holdfast.fencing import postgresql
from tests.sdk.fencing.postgresql_clients import django_connection

Transact: TypeAlias = Callable[[int, str], int]
"""Run a statement in its own transaction, and return its numeric result."""


@contextmanager
def with_psycopg(url: str) -> Iterator[Transact]:
    with psycopg.connect(url) as connection:
        postgresql.create(connection)
        connection.commit()

        def transact(token: int, sql: str) -> Any:
            with connection.transaction():
                postgresql.fence(connection, "total", token)
                return connection.execute(sql).fetchone()[0]

        yield transact


@contextmanager
def with_psycopg_in_tasks(url: str) -> Iterator[Transact]:
    async def transact(token: int, sql: str) -> Any:
        async with connection.transaction():
            await postgresql.fence(connection, "total", token)
            return (await (await connection.execute(sql)).fetchone())[0]

    with asyncio.Runner() as runner:
        connection = runner.run(psycopg.AsyncConnection.connect(url, autocommit=True))
        runner.run(postgresql.create(connection))
        yield lambda token, sql: runner.run(transact(token, sql))
        runner.run(connection.close())


@contextmanager
def with_asyncpg(url: str) -> Iterator[Transact]:
    async def create() -> asyncpg.Pool:
        pool = await asyncpg.create_pool(url, min_size=1)
        async with pool.acquire() as connection:
            await postgresql.create(connection)
        return pool

    async def transact(token: int, sql: str) -> Any:
        async with pool.acquire() as connection, connection.transaction():
            await postgresql.fence(connection, "total", token)
            return await connection.fetchval(sql)

    with asyncio.Runner() as runner:
        pool = runner.run(create())
        yield lambda token, sql: runner.run(transact(token, sql))
        runner.run(pool.close())


@contextmanager
def with_sqlalchemy(url: str, connected: Callable[[sqlalchemy.Engine], Any]) -> Iterator[Transact]:
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1))
    with connected(engine).begin() as connection:
        postgresql.create(connection)

    def transact(token: int, sql: str) -> Any:
        with connected(engine).begin() as connection:
            postgresql.fence(connection, "total", token)
            return connection.scalar(sqlalchemy.text(sql))

    yield transact
    engine.dispose()


@contextmanager
def with_sqlalchemy_in_tasks(url: str, driver: str, connected: Callable[..., Any]) -> Iterator[Transact]:
    engine = create_async_engine(url.replace(":", f"+{driver}:", 1))

    async def create() -> None:
        async with connected(engine).begin() as connection:
            await postgresql.create(connection)

    async def transact(token: int, sql: str) -> Any:
        async with connected(engine).begin() as connection:
            await postgresql.fence(connection, "total", token)
            return await connection.scalar(sqlalchemy.text(sql))

    with asyncio.Runner() as runner:
        runner.run(create())
        yield lambda token, sql: runner.run(transact(token, sql))
        runner.run(engine.dispose())


@contextmanager
def with_django(url: str) -> Iterator[Transact]:
    def transact(token: int, sql: str) -> Any:
        with transaction.atomic(), django.db.connection.cursor() as cursor:
            postgresql.fence(django.db.connection, "total", token)
            cursor.execute(sql)
            return cursor.fetchone()[0]

    with django_connection(url):
        postgresql.create(django.db.connection)
        yield transact


LIBRARIES: dict[str, Callable[[str], AbstractContextManager[Transact]]] = {
    "psycopg": with_psycopg,
    "psycopg, asyncio": with_psycopg_in_tasks,
    "asyncpg": with_asyncpg,
    "SQLAlchemy": partial(with_sqlalchemy, connected=lambda engine: engine),
    "SQLAlchemy, session": partial(with_sqlalchemy, connected=sessionmaker),
    "SQLAlchemy, asyncio": partial(with_sqlalchemy_in_tasks, driver="asyncpg", connected=lambda engine: engine),
    "SQLAlchemy, asyncio, session": partial(with_sqlalchemy_in_tasks, driver="psycopg", connected=async_sessionmaker),
    "Django": with_django,
}


class Total:
    def __init__(self, transact: Transact) -> None:
        self.transact = transact

    def read(self, token: int) -> int:
        return self.transact(token, "SELECT value FROM totals")

    def write(self, value: int, token: int) -> None:
        self.transact(token, f"UPDATE totals SET value = {value} RETURNING value")


class NoFence:
    """A replacement for the fence that does nothing, in both synchronous and asyncio code."""

    def __init__(self, *arguments: Any) -> None:
        pass

    def __await__(self) -> Generator[None]:
        return
        yield
