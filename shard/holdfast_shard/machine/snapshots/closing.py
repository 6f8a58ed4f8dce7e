"""Notices the end of an export. This module must not be compiled: a compiled generator misses its abandonment."""

from __future__ import annotations

from collections.abc import Callable, Iterator


def closing_with(chunks: Iterator[bytes], on_end: Callable[[], None]) -> Iterator[bytes]:
    """Yield the chunks, and call ``on_end`` when they are exhausted, fail or are abandoned."""
    try:
        yield from chunks
    finally:
        on_end()
