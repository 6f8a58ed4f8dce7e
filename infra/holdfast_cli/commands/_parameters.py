"""The arguments and options that several commands on locks share."""

from __future__ import annotations

from typing import Annotated

import typer

Name = Annotated[str, typer.Argument(metavar="NAME")]
Prefix = Annotated[str, typer.Argument(metavar="[PREFIX]", help="Show only locks whose names start with this prefix.")]
Reason = Annotated[str, typer.Option(help="Reason to send to the holder and to record in the audit log.")]
Now = Annotated[
    bool,
    typer.Option("--now", help="Do not wait for the holder to stop. Only fencing tokens then protect the resource."),
]
