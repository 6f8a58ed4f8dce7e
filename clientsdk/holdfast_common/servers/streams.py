"""Handles the end of an asyncio stream in a process that freezes its objects."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def until_stream_ends() -> Iterator[None]:
    """Leave the block without an error if its stream ends, fails or times out."""
    try:
        yield
    except (EOFError, asyncio.LimitOverrunError, OSError) as error:
        # The stream keeps this error, whose frames would keep the stream and all their data in a cycle.
        error.__traceback__ = None
