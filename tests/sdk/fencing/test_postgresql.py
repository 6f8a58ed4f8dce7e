"""Tests that PostgreSQL rejects late transactions at every isolation level."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import cache

import pytest

from holdfast.fencing.__main__ import main
from tests.support.postgresql_server import (
    PostgreSQLServer,
    Refused,
    Session,
    await_that_one_waits,
    needs_postgresql,
    program,
)

pytestmark = needs_postgresql
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


@cache
def printed() -> str:
    command = [sys.executable, "-m", "holdfast.fencing", "postgresql"]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=50).stdout


def install(url: str) -> None:
    command = [program("psql") or "psql", "-Xq1", "-v", "ON_ERROR_STOP=1", url]
    subprocess.run(command, input=printed(), text=True, check=True, timeout=50, stdout=subprocess.DEVNULL)


@pytest.fixture(scope="module")
def server(postgresql_server: PostgreSQLServer) -> PostgreSQLServer:
    install(postgresql_server.url)
    return postgresql_server


@pytest.fixture
def connect(server: PostgreSQLServer) -> Iterator[Callable[[], Session]]:
    sessions: list[Session] = []

    def connect() -> Session:
        sessions.append(Session(server.url))
        return sessions[-1]

    control = connect()
    control("SET client_min_messages = warning")
    control("DROP TABLE IF EXISTS totals")
    control("CREATE TABLE totals AS SELECT 0 AS value")
    control("DELETE FROM holdfast_fences WHERE resource <> ''")
    control("UPDATE holdfast_fences SET token = 0")
    yield connect
    for session in sessions:
        session.close()


@pytest.mark.parametrize("level", LEVELS)
def test_next_holder_waits_for_open_fenced_transaction(connect: Callable[[], Session], level: str) -> None:
    """A late transaction therefore either precedes all reads of the next holder or is rejected."""
    old, new, control = connect(), connect(), connect()
    for session in (old, new):
        session(f"BEGIN ISOLATION LEVEL {level}")
    old("SELECT holdfast_fence('total', 5)")
    new.send("SELECT holdfast_fence('total', 6)")
    await_that_one_waits(control)
    old("UPDATE totals SET value = value + 1")
    old("COMMIT")
    if level != "READ COMMITTED":
        with pytest.raises(Refused) as refused:
            new.answer()
        assert refused.value.code == "40001"  # it has to begin anew, as always at these levels
        new("ROLLBACK")
        new(f"BEGIN ISOLATION LEVEL {level}")
        new.send("SELECT holdfast_fence('total', 6)")
    new.answer()
    assert new("SELECT value FROM totals") == "1"
    new("COMMIT")


@pytest.mark.parametrize("level", LEVELS)
def test_transaction_that_began_before_the_next_holder_is_rejected_when_it_calls_fence(
    connect: Callable[[], Session], level: str
) -> None:
    old, new = connect(), connect()
    old(f"BEGIN ISOLATION LEVEL {level}")
    assert old("SELECT value FROM totals") == "0"  # from here on it sees what there is now
    new("SELECT holdfast_fence('total', 6)")
    with pytest.raises(Refused) as refused:
        old("SELECT holdfast_fence('total', 5)")
    assert refused.value.code == ("HF001" if level == "READ COMMITTED" else "40001")
    with pytest.raises(Refused, match="transaction is aborted"):
        old("UPDATE totals SET value = 7")
    old("ROLLBACK")
    with pytest.raises(Refused, match=r'^token 5 is too old for "total", which has seen 6$'):
        old("SELECT holdfast_fence('total', 5)")


def test_several_resources_are_locked_without_a_deadlock(connect: Callable[[], Session]) -> None:
    first, second, control = connect(), connect(), connect()
    first("BEGIN")
    first("SELECT holdfast_fence('b', 5)")
    second("BEGIN")
    second.send("SELECT holdfast_fence_all(ARRAY['c', 'b', 'a'], ARRAY[5, 5, 5])")
    await_that_one_waits(control)
    first("SELECT holdfast_fence_all(ARRAY['c', 'b'], ARRAY[5, 5])")
    first("COMMIT")
    second.answer()
    second("COMMIT")
    for resource in "abc":
        with pytest.raises(Refused, match="has seen 5"):
            control(f"SELECT holdfast_fence('{resource}', 4)")


def test_fencing_resources_in_opposite_orders_does_not_deadlock(connect: Callable[[], Session]) -> None:
    failed: list[Exception] = []

    def work(session: Session, resources: str) -> None:
        try:
            for token in range(1, 100):
                session(f"SELECT holdfast_fence_all(ARRAY[{resources}], ARRAY[{token}, {token}, {token}])")
        except Refused as refused:
            failed.extend([refused] if refused.code != "HF001" else [])

    orders = ["'a', 'b', 'c'", "'c', 'b', 'a'", "'b', 'c', 'a'"]
    threads = [threading.Thread(target=work, args=(connect(), order)) for order in orders]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert failed == []


def token_of(day: str) -> int:
    """Return a token as issued by a group whose leader was elected on the given day of 2026."""
    return (int(time.mktime(time.strptime(f"{day} 2026", "%d %b %Y"))) - 1577836800) << 20


@pytest.mark.parametrize("level", LEVELS)
def test_old_token_is_still_rejected_after_cleanup(connect: Callable[[], Session], level: str) -> None:
    session, cleaner = connect(), connect()
    march, may = token_of("1 Mar"), token_of("1 May")
    session(f"SELECT holdfast_fence('old', {march}), holdfast_fence('new', {may})")
    session(f"BEGIN ISOLATION LEVEL {level}")
    session("SELECT value FROM totals")  # from here on it sees what there is now
    assert cleaner("SELECT holdfast_fence_clean('2026-04-01')") == "1"
    assert cleaner("SELECT holdfast_fence_clean('2026-02-01')") == "0"
    with pytest.raises(Refused) as refused:
        session(f"SELECT holdfast_fence('old', {march - 1})")
    assert refused.value.code == ("HF001" if level == "READ COMMITTED" else "40001")
    session("ROLLBACK")
    session(f"BEGIN ISOLATION LEVEL {level}")
    with pytest.raises(Refused, match='is too old for "old", which has seen'):
        session(f"SELECT holdfast_fence('old', {march - 1})")
    session("ROLLBACK")
    session(f"SELECT holdfast_fence('old', {may}), holdfast_fence('never seen', {may})")


def test_cleanup_does_not_wait_and_admits_no_old_token_meanwhile(connect: Callable[[], Session]) -> None:
    user, late, cleaner, control = connect(), connect(), connect(), connect()
    march = token_of("1 Mar")
    control(f"SELECT holdfast_fence('used', {march}), holdfast_fence('old', {march})")
    user("BEGIN")
    user(f"SELECT holdfast_fence('used', {march})")
    cleaner("BEGIN")
    assert cleaner("SELECT holdfast_fence_clean('2026-04-01')") == "1"
    late.send(f"SELECT holdfast_fence('old', {march - 1})")
    await_that_one_waits(control)
    cleaner("COMMIT")
    with pytest.raises(Refused, match="too old"):
        late.answer()
    user("COMMIT")


def test_repeated_and_concurrent_installs_keep_tokens(server: PostgreSQLServer, connect: Callable[[], Session]) -> None:
    session = connect()
    session("SELECT holdfast_fence('total', 9223372036854775807)")
    threads = [threading.Thread(target=install, args=(server.url,)) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(50)
    with pytest.raises(Refused, match="has seen 9223372036854775807"):
        session("SELECT holdfast_fence('total', 9223372036854775806)")


def test_token_table_is_found_with_any_search_path(connect: Callable[[], Session]) -> None:
    session = connect()
    session("SET search_path = pg_temp")
    session("SELECT public.holdfast_fence('total', 5)")
    session("SELECT public.holdfast_fence_all(ARRAY['total'], ARRAY[5])")


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("holdfast_fence('', 5)", "needs the name of a resource"),
        ("holdfast_fence(NULL, 5)", "needs the name of a resource"),
        ("holdfast_fence('total', 0)", "needs the token of a lock, not 0"),
        ("holdfast_fence('total', NULL)", "needs the token of a lock, not NULL"),
        ("holdfast_fence_all(ARRAY['a', 'b'], ARRAY[5])", "needs the token of a lock, not NULL"),
    ],
)
def test_invalid_token_is_rejected(connect: Callable[[], Session], call: str, error: str) -> None:
    with pytest.raises(Refused, match=error) as refused:
        connect()(f"SELECT {call}")
    assert refused.value.code == "22023"


def test_fence_accepts_untyped_parameters(connect: Callable[[], Session]) -> None:
    session = connect()
    session("PREPARE fence AS SELECT holdfast_fence($1, $2)")
    session("EXECUTE fence('total', 5)")


def test_cleanup_with_a_cutoff_date_in_the_future_is_rejected(connect: Callable[[], Session]) -> None:
    with pytest.raises(Refused, match="needs a day in the past"):
        connect()("SELECT holdfast_fence_clean(now() + interval '1 day')")


def test_sql_command_prints_usage_for_bad_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    assert capsys.readouterr() == (
        "",
        "usage: python -m holdfast.fencing postgresql [--schema NAME] | psql -v ON_ERROR_STOP=1\n",
    )
