"""The examples of the fencing guide and reference run as written, against a local cluster and real stores."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from holdfast.fencing import TokenTooOld, files, s3
from tests.sdk.fencing.pauses import RUNS, wrong_totals
from tests.sdk.fencing.s3_server import BUCKET, connect, s3_server
from tests.support.postgresql_server import PostgreSQLServer, Refused, Session, needs_postgresql, program
from tests.support.redis_server import RedisServer, needs_redis
from tests.system.integration.examples import BIN, ROOT, blocks, run

FENCING = (ROOT / "docs" / "guide" / "fencing.md").read_text()
REFERENCE = (ROOT / "docs" / "reference" / "fencing.md").read_text()


def python(section: str) -> str:
    (program,) = blocks(FENCING.partition(f"\n## {section}\n")[2].partition("\n## ")[0], "python")
    return program


@needs_postgresql
@pytest.mark.long
def test_postgresql_example_rejects_stale_token(settings: dict[str, str]) -> None:
    (script,) = blocks(FENCING, "sh")
    server = PostgreSQLServer()
    try:
        path = f"{BIN}:{Path(program('psql') or 'psql').parent}:{settings['PATH']}"
        environment = {**settings, "PATH": path, **server.environment}
        session = Session(server.url)
        session("CREATE TABLE accounts AS SELECT 7 AS id, 100 AS balance")
        for _ in range(2):
            run([sys.executable, "-c", python("PostgreSQL")], {**environment, "DATABASE_URL": server.url})
            run(["sh", "-ec", script], environment)
        assert session("SELECT balance FROM accounts") == "140"
        with pytest.raises(Refused, match='too old for "accounts/7"'):
            session("SELECT holdfast_fence('accounts/7', 1)")
        session.close()
    finally:
        server.stop()


@needs_redis
@pytest.mark.long
def test_redis_example_writes_under_lock(settings: dict[str, str], tmp_path: Path) -> None:
    server = RedisServer(tmp_path)
    try:
        for _ in range(2):
            run([sys.executable, "-c", python("Redis")], {**settings, "REDIS_URL": server.url})
        with redis.Redis.from_url(server.url) as store:
            assert store.hgetall("cart/7") == {b"pears": b"2"}
    finally:
        server.kill()


@pytest.mark.long
def test_s3_example_rejects_stale_token(settings: dict[str, str]) -> None:
    with s3_server() as url:
        account = {"AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "x", "AWS_DEFAULT_REGION": "us-east-1"}
        for _ in range(2):
            run(
                [sys.executable, "-c", python("S3")], {**settings, **account, "AWS_ENDPOINT_URL": url, "BUCKET": BUCKET}
            )
        store = connect(url)
        assert s3.read(store, BUCKET, "total") == b"2"
        with pytest.raises(TokenTooOld):
            s3.write(store, BUCKET, "total", b"late", 1)
        store.close()


def test_file_example_rejects_stale_token(settings: dict[str, str], tmp_path: Path) -> None:
    for _ in range(2):
        subprocess.run([sys.executable, "-c", python("Files")], env=settings, cwd=tmp_path, check=True, timeout=50)
    assert (tmp_path / "total").read_text() == "2"
    with pytest.raises(TokenTooOld):
        files.write(tmp_path / "total", "late", 1)


def test_service_example_sends_token(settings: dict[str, str], tmp_path: Path) -> None:
    command = [sys.executable, "-c", python("Services")]
    said = subprocess.run(command, env=settings, cwd=tmp_path, stdout=subprocess.PIPE, check=True, timeout=50)
    assert said.stdout == b"200 done\n"


@pytest.fixture
def store() -> Iterator[sqlite3.Connection]:
    store = sqlite3.connect(":memory:", isolation_level=None)
    store.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER, fence INTEGER NOT NULL DEFAULT 0)")
    store.execute("INSERT INTO accounts (id, balance) VALUES (7, 100)")
    store.execute("CREATE TABLE fences (name TEXT PRIMARY KEY, token INTEGER)")
    yield store
    store.close()


class Balance:
    """An account balance that is read and written with the page's single-row SQL statements."""

    def __init__(self, store: sqlite3.Connection, claims: bool) -> None:
        self.store = store
        self.claims = claims
        self.claim_sql, self.read_sql, self.write_sql = blocks(FENCING, "sql")[1].split(";")[:3]

    def read(self, token: int) -> int:
        if self.claims:
            self.change(self.claim_sql, token)
        return self.store.execute(self.read_sql).fetchone()[0]

    def write(self, value: int, token: int) -> None:
        if not self.claims:
            self.change(self.claim_sql, token)  # as one that writes with the token does
        self.change(self.write_sql, token, value)

    def change(self, sql: str, token: int, balance: int = 0) -> None:
        if self.store.execute(sql, {"token": token, "balance": balance}).rowcount == 0:
            raise TokenTooOld("7", token, self.store.execute("SELECT fence FROM accounts").fetchone()[0])


def test_paused_holder_corrupts_rows_only_if_holders_do_not_claim_them_first(store: sqlite3.Connection) -> None:
    assert wrong_totals(Balance(store, claims=True)) == 0
    store.execute("UPDATE accounts SET fence = 0")
    assert wrong_totals(Balance(store, claims=False)) == RUNS // 2  # unless the next holder writes first


def test_multi_row_sql_example_rejects_stale_token(store: sqlite3.Connection) -> None:
    claim, still_mine = blocks(REFERENCE, "sql")
    for statement, token, rows in [
        *((claim, 1, 1), (still_mine, 1, 1)),
        *((claim, 2, 1), (still_mine, 1, 0), (claim, 1, 0), (still_mine, 2, 1)),
    ]:
        assert store.execute(statement, {"name": "accounts", "token": token}).rowcount == rows


def test_example_for_a_store_without_fencing_acts_while_the_lock_is_held(settings: dict[str, str]) -> None:
    assert run([sys.executable, "-c", python("Stores without conditional writes")], settings) == "sent\n"
