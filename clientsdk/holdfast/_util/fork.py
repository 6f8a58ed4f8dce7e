"""Hooks for forks, on the systems that can fork."""

from __future__ import annotations

import os
from collections.abc import Callable


def before_fork(callback: Callable[[], object]) -> None:
    """Call ``callback`` before each fork. Do nothing on a system without ``fork``, such as Windows."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=callback)


def after_fork_in_child(callback: Callable[[], object]) -> None:
    """Call ``callback`` in each forked child. Do nothing on a system without ``fork``, such as Windows."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)
