"""One interface to the connections of psycopg, psycopg2, asyncpg, SQLAlchemy and Django."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from inspect import isawaitable, iscoroutinefunction
from typing import Any, TypeAlias

from holdfast.errors import InvalidArgument

Values: TypeAlias = tuple[str, int] | None
Statement: TypeAlias = tuple[str, Values]
Steps: TypeAlias = Generator[Any, None, None]
"""An operation for both threads and asyncio. It yields the result of each driver call, which may be awaitable."""


class Driver:
    """The adapter for a psycopg2 connection, and the base class of the adapters for other libraries."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    def is_async(self) -> bool:
        return iscoroutinefunction(self.connection.close)

    def autocommits(self) -> bool:
        """Return whether the next statement would be a transaction of its own."""
        return bool(self.connection.autocommit) and self.connection.info.transaction_status == 0

    def is_idle(self) -> bool:
        """Return whether a commit would be harmless, because the server has not yet begun a transaction."""
        return _is_idle(self.connection)

    def in_transaction(self) -> bool:
        """Return whether the caller has begun a transaction, even if the library has not sent BEGIN yet."""
        return not self.is_idle()

    def execute(self, statement: str, values: Values = None) -> Any:
        return self.connection.cursor().execute(statement, values)

    def execute_all(self, *statements: Statement) -> Steps:
        """Run statements in order, with no statement of another task or thread between them."""
        for statement, values in statements:
            yield self.execute(statement, values)

    def begin(self) -> None:
        """Prepare for :meth:`commit` or :meth:`rollback`. Most libraries begin with the first statement."""

    def commit(self) -> Any:
        return self.connection.commit()

    def rollback(self) -> Any:
        return self.connection.rollback()


class _Psycopg(Driver):
    def execute_all(self, *statements: Statement) -> Steps:
        """Send the statements together, and yield the driver's result so that an asyncio caller can await it."""
        # Tasks may share the connection, so the statements go in one request. That needs client-side binding.
        import psycopg  # noqa: PLC0415 - an optional dependency

        cursor = (psycopg.AsyncClientCursor if self.is_async() else psycopg.ClientCursor)(self.connection)
        text = "; ".join(statement for statement, _ in statements)
        yield cursor.execute(text, [value for _, values in statements for value in values or ()])


class _Asyncpg(Driver):
    def is_async(self) -> bool:
        return True

    def autocommits(self) -> bool:
        return self.is_idle()

    def execute(self, statement: str, values: Values = None) -> Any:
        return self.connection.execute(_with_numbered_placeholders(statement, values), *(values or ()))

    def commit(self) -> None:
        """Do nothing: outside a transaction, asyncpg commits each statement."""

    def rollback(self) -> None:
        """Do nothing: outside a transaction, asyncpg has nothing to roll back."""


class _Django(Driver):
    def is_async(self) -> bool:
        return False

    def autocommits(self) -> bool:
        return bool(self.connection.get_autocommit())

    def is_idle(self) -> bool:
        self.connection.ensure_connection()
        # pytest-django begins a test with one block, which sends nothing. Its rollback has to remove the token.
        blocks = getattr(self.connection, "atomic_blocks", ())  # since Django 4.1
        return not any(map(_is_testcase_block, blocks)) and _is_idle(self.connection.connection)

    def in_transaction(self) -> bool:
        if blocks := getattr(self.connection, "atomic_blocks", ()):
            # The blocks that TestCase puts around a test do not count, as for atomic(durable=True).
            return not _is_testcase_block(blocks[-1])
        return not self.is_idle()

    def begin(self) -> None:
        if self.connection.in_atomic_block:  # The block belongs to a TestCase, whose transaction must survive an error.
            self._savepoint = self.connection.savepoint()

    def commit(self) -> None:
        if self.connection.in_atomic_block:
            self.connection.savepoint_commit(self._savepoint)
        else:
            self.connection.commit()

    def rollback(self) -> None:
        if self.connection.in_atomic_block:
            self.connection.savepoint_rollback(self._savepoint)
        else:
            self.connection.rollback()


class _SQLAlchemy(Driver):
    def is_async(self) -> bool:
        return False

    def core(self) -> Any:
        """Return the ``sqlalchemy.Connection`` that runs the statements."""
        return self.connection

    def autocommits(self) -> bool:
        return bool(self.core().connection.autocommit)

    def is_idle(self) -> bool:
        return _is_idle(self.core().connection.driver_connection)

    def in_transaction(self) -> bool:
        return bool(self.connection.in_transaction())

    def execute(self, statement: str, values: Values = None) -> Any:
        core = self.core()
        if core.dialect.paramstyle == "numeric_dollar":
            statement = _with_numbered_placeholders(statement, values)
        # Without no_parameters, % has a meaning even if there are no values.
        return core.exec_driver_sql(statement, values, {"no_parameters": True})


class _SQLAlchemySession(_SQLAlchemy):
    def __init__(self, session: Any) -> None:
        super().__init__(session)
        # Test suites bind a session to a connection whose transaction they roll back. The session may not commit it.
        bind = session.get_bind()
        self._has_outer_transaction = hasattr(bind, "in_transaction") and bind.in_transaction()

    def core(self) -> Any:
        return self.connection.connection()

    def is_idle(self) -> bool:
        return not self._has_outer_transaction and super().is_idle()

    def in_transaction(self) -> bool:
        return self._has_outer_transaction or super().in_transaction()


def run(connection: Any, operation: Callable[[Driver], Steps]) -> Coroutine[Any, Any, None] | None:
    """Run ``operation`` on ``connection``. For an asyncio connection, return a coroutine that runs it."""
    if hasattr(connection, "registry"):  # a scoped session of SQLAlchemy
        connection = connection()
    if hasattr(connection, "run_sync"):  # SQLAlchemy with asyncio
        return connection.run_sync(run, operation)  # type: ignore[no-any-return]
    driver = _driver_for(connection)
    if driver.is_async():
        return _await_steps(operation(driver))
    for _ in operation(driver):
        pass
    return None


async def _await_steps(steps: Steps) -> None:
    """Run a generator of database calls: await what it yields, and throw any error back into it."""
    try:
        step = next(steps)
        while True:
            try:
                if isawaitable(step):
                    await step
            except BaseException as error:  # noqa: BLE001 - the operation handles it or raises it again
                step = steps.throw(error)
            else:
                step = next(steps)
    except StopIteration:
        return


def _driver_for(connection: Any) -> Driver:
    if hasattr(connection, "get_bind"):
        return _SQLAlchemySession(connection)
    if hasattr(connection, "exec_driver_sql"):
        return _SQLAlchemy(connection)
    if hasattr(connection, "is_in_transaction"):
        return _Asyncpg(connection)
    if hasattr(connection, "get_autocommit"):
        return _Django(connection)
    if hasattr(connection, "pgconn"):
        return _Psycopg(connection)
    if hasattr(connection, "info"):
        return Driver(connection)
    raise InvalidArgument(f"connection must be from psycopg, asyncpg, SQLAlchemy or Django, got {connection!r}")


def _is_idle(connection: Any) -> bool:
    """Return whether a driver's own connection is known to be outside a transaction, with no statement queued."""
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return not connection.is_in_transaction()
    info = getattr(connection, "info", None)
    return getattr(info, "transaction_status", None) == 0 and not getattr(info, "pipeline_status", 0)


def _is_testcase_block(atomic_block: Any) -> bool:
    return getattr(atomic_block, "_from_testcase", False)


def _with_numbered_placeholders(statement: str, values: Values) -> str:
    return statement % ("$1", "$2") if values else statement
