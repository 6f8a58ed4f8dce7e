"""Tests that late transactions are rejected with each PostgreSQL library."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

import holdfast
from holdfast.fencing import TokenTooOld, postgresql
from tests.sdk.fencing.pauses import ORDERS, RUNS, wrong_totals
from tests.sdk.fencing.postgresql_libraries import (
    LIBRARIES,
    NoFence,
    Total,
)
from tests.support.postgresql_server import PostgreSQLServer, Session, await_that_one_waits, needs_postgresql

pytestmark = needs_postgresql


@pytest.fixture(scope="module")
def url(postgresql_server: PostgreSQLServer) -> str:
    control = Session(postgresql_server.url)
    control("CREATE DATABASE libraries")
    control.close()
    return postgresql_server.url.replace("/postgres", "/libraries")


@pytest.fixture
def control(url: str) -> Iterator[Session]:
    """A connection to a database in which nothing is installed."""
    control = Session(url)
    control("SET client_min_messages = warning")
    control("DROP TABLE IF EXISTS holdfast_fences, totals")
    control("CREATE TABLE totals AS SELECT 0::bigint AS value")
    yield control
    control.close()


@pytest.mark.parametrize("library", LIBRARIES)
def test_paused_holder_corrupts_only_unfenced_data(
    library: str, url: str, control: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LIBRARIES[library](url) as transact:
        runs = RUNS if library == "psycopg" else len(ORDERS)  # the others send the same, each in its way
        assert wrong_totals(Total(transact), runs) == 0
        monkeypatch.setattr(postgresql, "fence", NoFence)
        assert wrong_totals(Total(transact), runs) == runs


async def test_scoped_session_is_fenced_like_plain_session(url: str, control: Session) -> None:
    engine = create_async_engine(url.replace(":", "+psycopg:", 1))
    session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    async with session.begin():
        await postgresql.create(session)
        await postgresql.fence(session, "total", 5)
    with pytest.raises(TokenTooOld):
        async with session.begin():
            await postgresql.fence(session, "total", 4)
    await session.remove()
    await engine.dispose()


async def test_fence_outside_transaction_is_rejected(url: str, control: Session) -> None:
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as of_tasks:
        with pytest.raises(holdfast.InvalidArgument, match="begin a transaction first"):
            await postgresql.fence(of_tasks, "total", 5)
    pool = await asyncpg.create_pool(url, min_size=1)
    async with pool.acquire() as of_pool:
        with pytest.raises(holdfast.InvalidArgument, match="begin a transaction first"):
            await postgresql.fence(of_pool, "total", 5)
    await pool.close()


def test_unsupported_connection_type_is_rejected(url: str, control: Session) -> None:
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1), isolation_level="AUTOCOMMIT")
    with engine.begin() as connection, pytest.raises(holdfast.InvalidArgument, match="begin a transaction first"):
        postgresql.fence(connection, "total", 5)
    for wrong in (engine, url, None):
        with pytest.raises(holdfast.InvalidArgument, match="connection must be from psycopg, asyncpg, SQLAlchemy or"):
            postgresql.fence(wrong, "total", 5)
    engine.dispose()


def test_error_explains_how_to_install_fencing_if_it_is_missing(url: str, control: Session) -> None:
    control("DROP FUNCTION IF EXISTS holdfast_fence")
    with psycopg.connect(url) as connection:
        with pytest.raises(psycopg.errors.UndefinedFunction) as refused:
            postgresql.fence(connection, "total", 5)
        assert refused.value.__notes__ == ["Install it with holdfast.fencing.postgresql.create(connection)"]


@pytest.mark.parametrize("level", [psycopg.IsolationLevel.READ_COMMITTED, psycopg.IsolationLevel.SERIALIZABLE])
def test_concurrent_installs_succeed(url: str, control: Session, level: psycopg.IsolationLevel) -> None:
    with psycopg.connect(url) as first, psycopg.connect(url) as second:
        first.isolation_level = second.isolation_level = level
        postgresql.create(first)
        postgresql.fence(first, "total", 5)
        waiting = threading.Thread(target=postgresql.create, args=(second,))
        waiting.start()
        await_that_one_waits(control)
        first.commit()
        waiting.join(20)
        second.commit()
        with pytest.raises(TokenTooOld):
            postgresql.fence(second, "total", 4)


def test_unprivileged_role_can_call_create_if_fencing_is_already_installed(url: str, control: Session) -> None:
    with psycopg.connect(url) as owner:
        postgresql.create(owner)
    control("CREATE ROLE shop LOGIN")
    control("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    control("GRANT SELECT, INSERT, UPDATE ON holdfast_fences TO shop")
    with psycopg.connect(url.replace("holdfast@", "shop@")) as shop:
        postgresql.create(shop)
        postgresql.fence(shop, "total", 5)
