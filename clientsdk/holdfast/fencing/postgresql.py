"""Fencing for PostgreSQL transactions, with psycopg, psycopg2, asyncpg, SQLAlchemy or Django::

    from holdfast.fencing import postgresql

    with client.lock("accounts/7") as lock:
        postgresql.commit_token(connection, "accounts/7", lock.token)
        (balance,) = connection.execute("SELECT balance FROM accounts WHERE id = 7").fetchone()
        with connection.transaction():
            postgresql.fence(connection, "accounts/7", lock.token)
            connection.execute("UPDATE accounts SET balance = %s WHERE id = 7", [balance + 10])

With an asyncio connection or session, await each function. Call :func:`create` once to install the table and functions
in the database.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Protocol, overload

from holdfast.errors import InvalidArgument
from holdfast.fencing import TokenTooOld, check_token
from holdfast.fencing._postgresql_drivers import Driver, Steps, run
from holdfast.fencing._postgresql_script import install_script

__all__ = ["commit_token", "create", "fence"]

_UNDEFINED_FUNCTION: Final = "42883"
_UNDEFINED_TABLE: Final = "42P01"

_FENCE_SQL: Final = "SELECT holdfast_fence(%s, %s)"

# A role that may not upgrade the functions of release 0.4.0 goes on using them. They need the row of the resource ''.
_CREATE_SQL: Final = """\
DO $create$
BEGIN
    EXECUTE $script$SCRIPT$script$;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction THEN
    IF to_regclass('holdfast_fences') IS NULL OR to_regprocedure('holdfast_fence(text, bigint)') IS NULL THEN
        RAISE;
    END IF;
    RAISE WARNING 'could not upgrade holdfast_fence: %', SQLERRM USING HINT = 'Install it again as its owner.';
    BEGIN
        INSERT INTO holdfast_fences VALUES ('', 0) ON CONFLICT DO NOTHING;
    EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction OR serialization_failure THEN
        NULL;
    END;
END $create$"""


class AsyncConnection(Protocol):
    """An asyncio connection or session."""

    @property
    def execute(self) -> Callable[..., Awaitable[Any]]: ...


@overload
def commit_token(connection: AsyncConnection, resource: str, token: int) -> Coroutine[Any, Any, None]: ...
@overload
def commit_token(connection: Any, resource: str, token: int) -> None: ...
def commit_token(connection: Any, resource: str, token: int) -> Coroutine[Any, Any, None] | None:
    """Commit a token, so that no earlier holder can change the data that you read afterwards::

        postgresql.commit_token(session, "accounts/7", lock.token)
        balance = session.scalar(select(Account.balance).where(Account.id == 7))

    Call it after acquiring the lock, outside a transaction. It waits for other transactions on the same resource. Later
    reads need no :func:`fence`, and their transactions may be read-only or rolled back. Writes still need it.

    Args:
        connection: A connection or session of one of the supported libraries.
        resource: The name of the protected resource.
        token: The fencing token of the lock that you hold.

    Returns:
        A coroutine to await for an asyncio connection, and None otherwise.

    Raises:
        holdfast.fencing.TokenTooOld: The resource has seen a newer token.
        holdfast.InvalidArgument: A transaction is open, or an argument is invalid.
    """
    check_token(token)

    def steps(driver: Driver) -> Steps:
        if driver.in_transaction():
            raise InvalidArgument("commit_token must be called outside a transaction: commit or roll back first")
        driver.begin()
        try:
            with _translated_errors():
                yield driver.execute(_FENCE_SQL, (resource, token))
        except BaseException:
            with suppress(Exception):  # the connection may be lost, and the first error says more
                yield driver.rollback()
            raise
        yield driver.commit()

    return run(connection, steps)


@overload
def fence(connection: AsyncConnection, resource: str, token: int) -> Coroutine[Any, Any, None]: ...
@overload
def fence(connection: Any, resource: str, token: int) -> None: ...
def fence(connection: Any, resource: str, token: int) -> Coroutine[Any, Any, None] | None:
    """Check a token at the start of a transaction that reads or writes the protected data::

        with transaction.atomic():  # Django
            postgresql.fence(connection, "accounts/7", lock.token)
            Account.objects.filter(id=7).update(balance=F("balance") + 10)

    The call waits for other transactions on the same resource.

    If the library has not sent BEGIN yet, as in a new SQLAlchemy session, the token is committed first and survives a
    rollback. Otherwise it is committed with the transaction, so call :func:`commit_token` beforehand if you use the
    transaction's reads after a rollback.

    Args:
        connection: A connection or session of one of the supported libraries.
        resource: The name of the protected resource.
        token: The fencing token of the lock that you hold.

    Returns:
        A coroutine to await for an asyncio connection, and None otherwise.

    Raises:
        holdfast.fencing.TokenTooOld: The resource has seen a newer token, and the transaction is aborted. In a psycopg
            pipeline, psycopg raises its own error when the pipeline ends instead.
        holdfast.InvalidArgument: The connection is in autocommit mode, or an argument is invalid.
    """
    check_token(token)

    def steps(driver: Driver) -> Steps:
        if driver.autocommits():
            raise InvalidArgument(
                "begin a transaction first: a fence lasts until its transaction ends. To read, call commit_token"
            )
        check = (_FENCE_SQL, (resource, token))
        with _translated_errors():
            if driver.is_idle():
                # The library keeps its transaction, with the same isolation level. The commit unlocks the resource.
                yield from driver.execute_all(check, ("COMMIT AND CHAIN", None), check)
            else:
                yield driver.execute(*check)

    return run(connection, steps)


@overload
def create(connection: AsyncConnection, *, schema: str | None = None) -> Coroutine[Any, Any, None]: ...
@overload
def create(connection: Any, *, schema: str | None = None) -> None: ...
def create(connection: Any, *, schema: str | None = None) -> Coroutine[Any, Any, None] | None:
    """Install or upgrade the token table and its SQL functions, unless they are up to date::

        with psycopg.connect(url) as connection:
            postgresql.create(connection)

    All roles must use the same token table, so the database raises the error HF002 if the table exists in a schema that
    this role does not search. ``python -m holdfast.fencing postgresql`` prints the SQL, for ``psql`` and migrations.

    Args:
        connection: A connection or session of one of the supported libraries.
        schema: The schema to install in, even if another schema has a token table. Use it only for separate data.

    Returns:
        A coroutine to await for an asyncio connection, and None otherwise.
    """
    script = install_script(schema)

    def steps(driver: Driver) -> Steps:
        yield driver.execute(_CREATE_SQL.replace("SCRIPT", script) if schema is None else script)

    return run(connection, steps)


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause = error.__cause__ or error  # SQLAlchemy and Django wrap what the driver raises
        if match := re.search(r'token (\d+) is too old for "(.*)", which has seen (\d+)', str(cause), re.DOTALL):
            raise TokenTooOld(match[2], int(match[1]), int(match[3])) from None
        if getattr(cause, "sqlstate", getattr(cause, "pgcode", None)) in (_UNDEFINED_FUNCTION, _UNDEFINED_TABLE):
            error.add_note("Install it with holdfast.fencing.postgresql.create(connection)")
        elif "which has seen <NULL>" in str(cause):  # the functions of release 0.4.0, after TRUNCATE
            error.add_note("Upgrade holdfast_fence with holdfast.fencing.postgresql.create(connection)")
        raise
