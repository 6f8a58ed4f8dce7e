"""Helpers for the commands that use a tenant's client on a lock that they do not hold."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Awaitable, Callable
from typing import TypeVar

import holdfast
from holdfast.errors import HoldfastError
from holdfast_cli import credentials
from holdfast_cli.output import format_duration, note

from ._parameters import tenant_option

T = TypeVar("T")


async def explain_closed(
    reading: Awaitable[holdfast.LockInfo], name: str, token: int, tenant: str = ""
) -> float | None:
    """Print for how long revoked holds keep a lock closed, if they do. A nonzero ``token`` selects one hold.

    Return that time in seconds, or None if it is unknown. The revocation has succeeded, so ``reading`` may fail.
    """
    closed_s = None
    with contextlib.suppress(HoldfastError):
        lock = await reading
        holders = [each for each in lock.holders if each.leaving is not None and token in (0, each.token)]
        if not holders and len(lock.holders) == lock.holder_count:
            return 0.0
        if holders:
            closed_s = max(each.remaining for each in holders)
            token = holders[0].token if lock.holder_count == 1 else token
    # With the token, the command cannot hit the next holder.
    options, word = f"--token {token or 'TOKEN'} --now", shlex.quote(name)
    arguments = f"{options} -- {word}" if name.startswith("-") else f"{word} {options}"
    lookup = "" if token else f" find its token with 'holdfast get NAME{tenant_option(tenant)}', and"
    state = "may stay closed" if closed_s is None else f"stays closed for up to {format_duration(closed_s * 1000)},"
    note(
        f"lock {name!r} {state} until its holder releases it or its lease expires. "
        "A job that used 'holdfast acquire' keeps working after that process has ended. "
        f"If the holder's work has stopped,{lookup} run: holdfast break{tenant_option(tenant)} {arguments}"
    )
    return closed_s


async def with_client(operation: Callable[[holdfast.Client], Awaitable[T]]) -> T:
    creds = credentials.find()
    async with holdfast.connect(creds.url, creds.api_key) as client:
        return await operation(client)
