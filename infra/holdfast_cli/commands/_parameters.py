"""The arguments and options that several commands on locks share."""

from __future__ import annotations

import shlex
from typing import Annotated

import typer

Name = Annotated[str, typer.Argument(metavar="NAME")]
Prefix = Annotated[str, typer.Argument(metavar="[PREFIX]", help="Show only locks whose names start with this prefix.")]
Reason = Annotated[str, typer.Option(help="Reason to send to the holder and to record in the audit log.")]
Now = Annotated[
    bool,
    typer.Option("--now", help="Do not wait for the holder to stop. Only fencing tokens then protect the resource."),
]


def tenant_option(tenant: str) -> str:
    """Return what a recommended command needs to act on the same tenant as the running one."""
    return f" --tenant {shlex.quote(tenant)}" if tenant else ""
