"""Provides the decorator that tells mypyc how to compile a class.

This module itself must not be compiled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

__all__ = ["mypyc_attr"]

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr
else:

    def mypyc_attr(**attributes):
        """Return a decorator that does nothing. Only the compiler reads it, so users need no ``mypy_extensions``."""
        return lambda decorated: decorated
