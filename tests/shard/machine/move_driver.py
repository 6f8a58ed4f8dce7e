"""Helpers for tests of the moves in which busy names stay behind."""

from __future__ import annotations

from itertools import count, islice

from holdfast_common.protocol.names import slot_of


def neighbours(name: str, number: int, tenant: int = 1) -> list[str]:
    """Return other names of a tenant in the slot that ``name`` has for the first tenant."""
    slot = slot_of(1, name)
    return list(islice((each for at in count() if slot_of(tenant, each := f"jobs/n{at}") == slot), number))
