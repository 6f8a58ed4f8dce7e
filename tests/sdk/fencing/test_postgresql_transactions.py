"""Tokens outlast rollbacks, and a write is whole or absent wherever its connection is cut."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from urllib.parse import urlsplit

import psycopg
import pytest
import sqlalchemy
from django.test import TestCase as DjangoTestCase
from sqlalchemy.orm import Session

import holdfast
import holdfast.sync
from holdfast.fencing import TokenTooOld, postgresql
from holdfast.testing import SyncSimulation
from tests.sdk.fencing.cutting_proxy import CuttingProxy, every_cut
from tests.sdk.fencing.postgresql_clients import CLIENTS, django_connection, each_client
from tests.support.postgresql_server import needs_postgresql

pytestmark = needs_postgresql


@pytest.fixture(scope="module")
def url(new_database: Callable[[], str]) -> str:
    url = new_database()
    with psycopg.connect(url) as connection:
        postgresql.create(connection)
        connection.execute("CREATE TABLE totals AS SELECT 0 AS value, 0 AS copy")
    return url


@pytest.fixture(autouse=True)
def control(url: str) -> Iterator[psycopg.Connection]:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            "SET lock_timeout = '30s'; DELETE FROM holdfast_fences; UPDATE totals SET value = 0, copy = 0"
        )
        yield connection


@pytest.fixture
def engine(url: str) -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1))
    yield engine
    engine.dispose()


def committed_token(control: psycopg.Connection) -> int | None:
    return control.execute("SELECT max(token) FROM holdfast_fences WHERE resource = 'total'").fetchone()[0]


def is_locked(control: psycopg.Connection, resource: str = "total") -> bool:
    query = "SELECT 1 FROM holdfast_fences WHERE resource = %s FOR UPDATE SKIP LOCKED"
    return not control.execute(query, [resource]).fetchall()


@each_client()
def test_committed_token_keeps_an_earlier_holder_out_after_a_read_only_transaction_rolls_back(library, url, control):
    with CLIENTS[library](url) as client:
        client.commit_token(6)
        assert committed_token(control) == 6
        with client.transaction(commit=False):
            client.run("SET TRANSACTION READ ONLY")
            client.run("SELECT value FROM totals")
        with pytest.raises(TokenTooOld), client.transaction(commit=True):
            client.fence(5)
        with pytest.raises(TokenTooOld):
            client.commit_token(5)
        client.commit_token(7)  # the refused call left no failed transaction behind
        assert committed_token(control) == 7


@each_client()
def test_committing_a_token_inside_an_open_transaction_is_refused(library, url, control):
    with CLIENTS[library](url) as client, client.transaction(commit=False):
        client.run("UPDATE totals SET value = 1")
        with pytest.raises(holdfast.InvalidArgument, match="outside a transaction"):
            client.commit_token(6)
    assert control.execute("SELECT value FROM totals").fetchone() == (0,)


@each_client(without="asyncpg")  # it sends BEGIN at once
def test_rollback_undoes_the_writes_but_keeps_the_token_if_fence_was_the_first_statement(library, url, control):
    with CLIENTS[library](url) as client:
        with client.transaction(commit=False):
            client.fence(6)
            assert is_locked(control)
            client.run("UPDATE totals SET value = 1")
        assert committed_token(control) == 6
        with client.transaction(commit=False):
            with pytest.raises(TokenTooOld):
                client.fence(5)
            with pytest.raises(Exception, match="transaction is aborted"):
                client.run("UPDATE totals SET value = 2")
    assert control.execute("SELECT value FROM totals").fetchone() == (0,)


@each_client()
def test_fence_in_open_transaction_commits_nothing(library, url, control):
    with CLIENTS[library](url) as client, client.transaction(commit=False):
        client.run("UPDATE totals SET value = 1")
        client.fence(6)
    assert control.execute("SELECT value FROM totals").fetchone() == (0,)


def test_fence_as_the_first_statement_accepts_any_resource_name(url):
    name = 'it\'s 100%s; \\ "zw\u00f6lf"\n'
    with psycopg.connect(url) as connection:
        postgresql.fence(connection, name, 2**63 - 1)
        connection.rollback()
        with pytest.raises(TokenTooOld) as refused:
            postgresql.commit_token(connection, name, 5)
    assert (refused.value.resource, refused.value.newest) == (name, 2**63 - 1)


def test_fence_as_the_first_statement_keeps_the_isolation_level(url):
    with psycopg.connect(url) as connection:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        postgresql.fence(connection, "total", 6)
        assert connection.execute("SHOW transaction_isolation").fetchone() == ("serializable",)


def test_fence_in_pipeline_commits_no_queued_statement(url, control):
    with psycopg.connect(url) as connection:
        with connection.pipeline():
            connection.execute("UPDATE totals SET value = 1")
            postgresql.fence(connection, "total", 6)
        connection.rollback()
    assert control.execute("SELECT value FROM totals").fetchone() == (0,)


async def test_two_concurrent_calls_to_fence_both_lock_their_resource(url, control):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await asyncio.gather(postgresql.fence(connection, "a", 6), postgresql.fence(connection, "b", 6))
        assert is_locked(control, "a")
        assert is_locked(control, "b")


def test_committed_token_survives_a_rollback_to_a_savepoint(engine, control):
    with Session(engine) as session:
        postgresql.commit_token(session, "total", 6)
        with session.begin():
            savepoint = session.begin_nested()
            postgresql.fence(session, "total", 6)
            session.execute(sqlalchemy.text("UPDATE totals SET value = 1"))
            savepoint.rollback()
    assert committed_token(control) == 6
    assert control.execute("SELECT value FROM totals").fetchone() == (0,)


def test_commit_token_works_with_autocommit(engine, control):
    postgresql.commit_token(control, "total", 5)
    assert committed_token(control) == 5
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        postgresql.commit_token(connection, "total", 6)
    assert committed_token(control) == 6


def test_orm_session_commits_nothing_inside_the_transaction_of_a_test_suite(engine, control):
    with engine.connect() as connection, connection.begin() as outer, Session(connection) as session:
        with pytest.raises(holdfast.InvalidArgument, match="outside a transaction"):
            postgresql.commit_token(session, "total", 6)
        postgresql.fence(session, "total", 6)
        session.commit()
        outer.rollback()
    assert committed_token(control) is None


def test_orm_session_that_picks_its_own_connection_commits_nothing_inside_the_transaction_of_a_test_suite(
    engine, control
):
    class Routing(Session):  # as in Flask-SQLAlchemy
        def get_bind(self, *arguments, **options):
            return connection

    with engine.connect() as connection, connection.begin() as outer, Routing() as session:
        postgresql.fence(session, "total", 6)
        outer.rollback()
    assert committed_token(control) is None


def test_fence_as_first_statement_of_django_test_is_rolled_back_with_the_test(url, control):
    class Case(DjangoTestCase):
        databases = frozenset({"default"})

    with django_connection(url) as connection:
        blocks = Case._enter_atomics()  # as pytest-django does, without a block around the class
        postgresql.fence(connection, "total", 6)
        Case._rollback_atomics(blocks)
    assert committed_token(control) is None


def test_commit_token_in_django_test_case_is_rolled_back_with_the_test(url, control):
    class Case(DjangoTestCase):
        databases = frozenset({"default"})

    with django_connection(url) as connection:
        blocks = Case._enter_atomics()
        postgresql.commit_token(connection, "total", 6)
        with pytest.raises(TokenTooOld):
            postgresql.commit_token(connection, "total", 5)
        postgresql.commit_token(connection, "total", 7)
        Case._rollback_atomics(blocks)
    assert committed_token(control) is None


@pytest.mark.long
@each_client()
def test_cut_connection_leaves_old_or_new_content(library, url, control):
    server = urlsplit(url).netloc.partition("@")[2]
    outcomes = set()
    with CuttingProxy(server) as proxy:
        for number, cut in enumerate(every_cut(), 1):
            token, acknowledged = 10 * number, False
            control.execute("UPDATE totals SET value = 0, copy = 0")
            with CLIENTS[library](url.replace(server, proxy.address)) as client:
                client.commit_token(token - 1)  # some libraries connect only now
                with proxy.cutting(cut), suppress(Exception):
                    client.commit_token(token)
                    with client.transaction(commit=True):
                        client.fence(token)
                        client.run("UPDATE totals SET value = 1")
                        client.run("UPDATE totals SET copy = 1")
                    acknowledged = True
            control.execute(
                "SELECT FROM holdfast_fences FOR UPDATE"
            )  # waits until the server has ended the transaction
            content = control.execute("SELECT value, copy FROM totals").fetchone()
            assert content == (1, 1) or (content == (0, 0) and not acknowledged), cut
            assert content == (0, 0) or committed_token(control) == token, cut
            assert acknowledged or cut.happened
            outcomes.add((content, acknowledged))
    assert outcomes == {((0, 0), False), ((1, 1), False), ((1, 1), True)}


def test_tests_that_roll_back_are_not_fenced_by_the_tokens_of_earlier_simulations(url, control):
    with psycopg.connect(url) as store:
        for _ in range(3):
            with SyncSimulation(), holdfast.sync.connect() as client:
                for _ in range(3):
                    with client.lock("total") as lock:
                        postgresql.fence(store, "total", token := lock.token)
                    store.rollback()
                    assert committed_token(control) == token
                    with pytest.raises(TokenTooOld):
                        postgresql.fence(store, "total", token - 1)
                    store.rollback()


def test_kit_never_lowers_a_stored_token(url, control):
    with psycopg.connect(url) as store:
        with SyncSimulation():
            postgresql.fence(store, "total", 900)
        for check in (postgresql.fence, postgresql.commit_token):
            store.rollback()
            with SyncSimulation(), pytest.raises(TokenTooOld):
                check(store, "total", 5)
    assert committed_token(control) == 900
