"""``holdfast steal``: take a lock from its holder, and run a command under it."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from holdfast_cli.durations import parse_seconds, parse_ttl

from ._parameters import Name, Now, Reason
from .lock import DEFAULT_WAIT, KILL_AFTER, KillAfter, Owner, SignalCommandOnly, parse_wait, run_under_lock


def steal(
    name: Name,
    command: Annotated[list[str], typer.Argument(metavar="-- CMD ...")],
    ttl: Annotated[
        str, typer.Option(help="Lease duration: how long the lock stays held if this process dies.")
    ] = "10s",
    wait: Annotated[
        str | None,
        typer.Option(
            help="How long to wait for the current holder to stop. If given, it also covers an outage of the service.",
            show_default=DEFAULT_WAIT,
        ),
    ] = None,
    reason: Reason = "",
    now: Now = False,
    kill_after: KillAfter = KILL_AFTER,
    owner: Owner = "",
    signal_command_only: SignalCommandOnly = False,
) -> int:
    """Take the lock NAME from its holder, and run CMD while holding it.

    CMD gets the lock ahead of all waiters. In every other respect this works like 'holdfast lock'.
    """
    ttl_s, wait_s = parse_seconds(ttl, "--ttl"), parse_wait(wait)
    return asyncio.run(
        run_under_lock(
            name,
            lambda client, metadata: client.steal(
                name, reason=reason, now=now, ttl=parse_ttl(ttl), wait=wait_s, metadata=metadata
            ),
            command,
            ttl_s,
            parse_seconds(kill_after, "--kill-after"),
            owner,
            signal_command_only,
            0 if wait is None else wait_s,
        )
    )
