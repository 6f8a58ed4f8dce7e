"""``holdfast checkpoint``: read a lock's checkpoint, or save one from a command that runs under the lock."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from functools import partial
from typing import Annotated

import typer

import holdfast
from holdfast._client.inspection import grant_of
from holdfast._steps.checkpoint import save as save_by_token
from holdfast.errors import InvalidArgument, InvalidLockID
from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.output import Json, note, print_json, printable
from holdfast_common.protocol.text.values import read_env

from ._client import with_client
from .admin import Tenant
from .inspect import checkpoint_fields, read_lock


def checkpoint(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", show_default=False)] = None,
    save: Annotated[
        str | None,
        typer.Option(
            metavar="DATA",
            help="Save up to 1 KiB under the lock in HOLDFAST_LOCK_ID. Empty DATA deletes the checkpoint.",
        ),
    ] = None,
    tenant: Tenant = "",
    as_json: Json = False,
) -> int:
    """Print the checkpoint of the lock NAME, or save one from a command that runs under 'holdfast lock'.

    A pipe or a file gets the exact data, without a newline. If NAME has no checkpoint, the output is empty and the exit
    code is 0. With --save, the exit code is 1 if the lock is no longer held.
    """
    if save is None:
        if name is None:
            raise InvalidArgument('pass the lock\'s name, as in: holdfast checkpoint "$HOLDFAST_LOCK_NAME"')
        _print(read_lock(name, tenant), as_json=as_json)
        return Exit.OK
    if tenant or as_json:
        raise InvalidArgument("--save acts for the lock's holder and prints nothing: leave out --tenant and --json")
    if save == "-":
        raise InvalidArgument('--save does not read standard input, so write: holdfast checkpoint --save "$(cat)"')
    if not (lock_id := read_env("HOLDFAST_LOCK_ID")):
        raise InvalidArgument(
            "only the lock's holder can save, and HOLDFAST_LOCK_ID is not set: set it to the output of "
            f"'holdfast acquire', or write: {_save_line(name or 'NAME')}"
        )
    asyncio.run(with_client(partial(_save, lock_id, name, os.fsencode(save))))
    return Exit.OK


def _save_line(name: str) -> str:
    return f"holdfast lock {shlex.quote(printable(name))} -- holdfast checkpoint --save DATA"


async def _save(lock_id: str, name: str | None, data: bytes, client: holdfast.Client) -> None:
    try:
        grant = await grant_of(client._transport, lock_id)
    except InvalidLockID as error:
        raise InvalidLockID(f"HOLDFAST_LOCK_ID is not valid: {error}") from None
    if name not in (None, grant.name):
        raise InvalidArgument(
            f"HOLDFAST_LOCK_ID belongs to the lock {grant.name!r}, not to {name!r}: leave out the name, or write: "
            f"{_save_line(name or 'NAME')}"
        )
    send = partial(save_by_token, client._transport, grant.name, grant.token, data, may_renumber=True)
    result = await send(1)
    if result == 1:
        # This may have counted as a retry of the hold's first save, if that had the same data. Use up the next number
        # too, because an earlier command's save with that number may still be on its way.
        result = await send(2)
    if not isinstance(result, int):
        raise CommandError(Exit.NO, f"lock {grant.name!r} is no longer held under token {grant.token}: stop the work")


def _print(lock: holdfast.LockInfo, *, as_json: bool) -> None:
    saved = lock.checkpoint
    if as_json:
        print_json(checkpoint_fields(saved))
    elif not sys.stdout.isatty():
        sys.stdout.buffer.write(saved.data if saved else b"")
        sys.stdout.buffer.flush()
    elif saved is None:
        note(f"lock {lock.name!r} has no checkpoint")
    else:
        print(shown := printable(saved.data))
        if shown.encode() != saved.data:
            note("some characters are replaced: a pipe or --json gets the exact data")
        if saved.restored:
            note("this checkpoint comes from a backup, so later saves may have been lost")
