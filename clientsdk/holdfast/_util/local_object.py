"""The base class of the objects that rely on a connection of their process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, Self, SupportsIndex

Reduced = tuple[Callable[..., Any], tuple[Any, ...]]
"""The function that loads a pickled object, and its arguments."""


class LocalObject:
    """Rejects deep copies, and pickling unless a subclass allows it. A shallow copy shares the connection."""

    __slots__ = ()

    def __reduce_ex__(self, protocol: SupportsIndex, /) -> Reduced:
        raise TypeError(
            f"cannot pickle a Holdfast {type(self).__name__} that has state in this process, as sessions, their locks "
            "and most recipes do: send the client and the name, and create it in the worker"
        )

    def __deepcopy__(self, memo: object) -> NoReturn:
        raise TypeError(
            f"cannot deep-copy a Holdfast {type(self).__name__}, because it relies on a connection: share the object, "
            "or use copy.copy()"
        )

    def __copy__(self) -> Self:
        other = object.__new__(type(self))
        state: Any = self.__getstate__()
        for attributes in state if isinstance(state, tuple) else (state,):  # Slots are the second part of a pair.
            for name, value in (attributes or {}).items():
                object.__setattr__(other, name, value)
        return other
