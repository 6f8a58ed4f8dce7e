"""Runs the calls of a decorated function under a lock, for both asyncio and threads."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, SupportsIndex, TypeVar, cast, overload

from holdfast._util.local_object import LocalObject, Reduced
from holdfast.errors import InvalidArgument, InvalidName, NotDue, NotHeld

from .base_lock import BaseLock
from .call_names import CallNamer

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound=BaseLock[Any])

_innermost_lock: ContextVar[Any] = ContextVar("holdfast lock of the innermost decorated call")


def current_token() -> int:
    """Return the fencing token of the innermost running function that a lock decorates, in asyncio or in a thread.

    This also works in a task or thread that has inherited the call's context. If decorators are stacked, keep each in a
    variable and read its ``token``.

    Returns:
        The ``token`` of that call's lock.

    Raises:
        LockLost: If the lock was lost.
        NotHeld: If the caller is not inside a decorated function.
    """
    lock = _innermost_lock.get(None)
    if lock is None:
        raise NotHeld("current_token() must be called inside a function that a lock decorates: use lock.token here")
    return cast(int, lock.token)


@contextmanager
def _set_temporarily(variable: ContextVar[T], value: T) -> Iterator[None]:
    outer = variable.set(value)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            variable.reset(outer)


def _as_innermost(lock: object) -> AbstractContextManager[None]:
    """Set the variable for a wrapper. cloudpickle copies the globals of wrappers, and cannot copy a variable."""
    return _set_temporarily(_innermost_lock, lock)


def locked_function(lock: AbstractContextManager[Any, None], work: Callable[P, Any]) -> Callable[P, Any]:
    """Wrap ``work`` in a ``with`` block. A call for which the lock is not due returns None."""
    if isgeneratorfunction(work) or iscoroutinefunction(work) or isasyncgenfunction(work):
        raise InvalidArgument(
            "cannot decorate a generator or coroutine function, because its body would run without the lock: "
            "use 'with lock' inside a generator, or a lock from holdfast.connect() for a coroutine function"
        )

    @wraps(work)
    def under_the_lock(*args: P.args, **kwargs: P.kwargs) -> Any:
        has_started = False
        try:
            with lock:
                has_started = True
                with _as_innermost(lock):
                    return work(*args, **kwargs)
        except NotDue:
            if has_started:
                raise  # Another job, called by this one, was not due.
            return None

    return under_the_lock


def locked_coroutine_function(
    lock: AbstractAsyncContextManager[Any, None], work: Callable[P, Coroutine[Any, Any, Any]]
) -> Callable[P, Coroutine[Any, Any, Any]]:
    """Wrap ``work`` in an ``async with`` block. A call for which the lock is not due returns None."""
    if not iscoroutinefunction(work):
        raise InvalidArgument("an asyncio lock only decorates coroutine functions: use holdfast.sync for others")

    @wraps(work)
    async def under_the_lock(*args: P.args, **kwargs: P.kwargs) -> Any:
        has_started = False
        try:
            async with lock:
                has_started = True
                with _as_innermost(lock):
                    return await work(*args, **kwargs)
        except NotDue:
            if has_started:
                raise
            return None

    return under_the_lock


class _PerCall(LocalObject, Generic[L]):
    """A decorator that creates a lock object for each call, with ``create(name)``."""

    def __init__(self, name: Callable[..., Any], create: Callable[[Any], L], example: object = "{name}") -> None:
        if iscoroutinefunction(name):
            raise InvalidArgument(f"name must be a string or an ordinary function, got the coroutine function {name!r}")
        self._name_function = name
        self._create, self._example = create, example
        self._validation_lock: Any = create(example)
        """A lock that is never acquired. It rejects invalid arguments and functions before the first call."""
        self._current: ContextVar[L] = ContextVar("holdfast lock of the call")

    def __reduce_ex__(self, protocol: SupportsIndex, /) -> Reduced:
        return type(self), (self._name_function, self._create, self._example)

    @property
    def current(self) -> L:
        """The lock object of the running call, which has ``held``, ``lost`` and the other members of a lock.

        Raises:
            NotHeld: If the caller is not inside a decorated function, or in a task that it has started.
        """
        try:
            return self._current.get()
        except LookupError:
            raise NotHeld("this lock takes its name from a call, and is held only in the decorated function") from None

    @property
    def token(self) -> int:
        """The fencing token of the running call.

        Raises:
            LockLost: If the lock was lost.
            NotHeld: If the caller is not inside a decorated function, or in a task that it has started.
        """
        return self.current.token

    def _decorate(self, work: Callable[..., Any]) -> Any:
        if not callable(work):
            raise InvalidArgument(
                f"a lock must decorate a function, got {work!r:.40}: pass a name in @client.lock(name)"
            )
        self._validation_lock(work)
        namer = CallNamer(self._name_function, work)

        @contextmanager
        def locked_work(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[Any]:
            name = namer.name_of(args, kwargs)
            if callable(name):
                raise InvalidName(f"the result of a name function must be a lock name, got the function {name!r}")
            lock: Any = self._create(name)
            with _set_temporarily(self._current, lock):
                yield lock(work)

        def function(*args: Any, **kwargs: Any) -> Any:
            with locked_work(args, kwargs) as run:
                return run(*args, **kwargs)

        async def coroutine_function(*args: Any, **kwargs: Any) -> Any:
            with locked_work(args, kwargs) as run:
                return await run(*args, **kwargs)

        wrapper: Any = wraps(work)(coroutine_function if iscoroutinefunction(work) else function)
        wrapper.__signature__ = namer.signature  # Celery checks arguments without following ``__wrapped__``.
        return wrapper

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        """Reject the use of a decorator as a lock object.

        :meta private:
        """
        raise InvalidArgument("name must be a string unless the lock decorates a function, got a function")

    if not TYPE_CHECKING:
        acquire = __enter__ = __exit__ = __aenter__ = __aexit__ = _refuse


class LockDecorator(_PerCall[L]):
    """A decorator that takes the lock's name from each call. Pass a function as the name to create it.

    The function receives the values of its parameters whether they were passed by position, by keyword or by default.
    It must use the names that they have in the decorated function, unless it lists all positional parameters.
    """

    def __call__(self, work: Callable[P, T]) -> Callable[P, T]:
        """Decorate a function, so that each call of it runs under the lock that its arguments select.

        Args:
            work: The function to decorate. For an asyncio client it must be a coroutine function.

        Returns:
            The decorated function.

        Raises:
            InvalidArgument: If ``work`` is of the wrong kind, or lacks a parameter of the name function.
        """
        return cast("Callable[P, T]", self._decorate(work))


class OnceDecorator(_PerCall[L]):
    """A decorator that takes the job's name from each call. Pass a function to ``once`` to create it.

    The function receives its arguments as for a :class:`LockDecorator`.
    """

    @overload
    def __call__(self, work: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]: ...

    @overload
    def __call__(self, work: Callable[P, T]) -> Callable[P, T | None]: ...

    def __call__(self, work: Callable[P, Any]) -> Any:
        """Decorate a function, so that it runs only when the job that its arguments select is due.

        Args:
            work: The function to decorate. For an asyncio client it must be a coroutine function.

        Returns:
            The decorated function. A call that is not due does nothing and returns ``None``.

        Raises:
            InvalidArgument: If ``work`` is of the wrong kind, or lacks a parameter of the name function.
        """
        return self._decorate(work)
