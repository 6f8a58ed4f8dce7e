"""``holdfast node`` and ``holdfast router``: the servers, for deployments made by hand.

The command becomes the server (exec), so that its process id, signals and exit code are the server's own; they are
listed in ``docs/operations/deploy.md``. The server reads the arguments, too: its options are declared in
``holdfast_shard`` and ``holdfast_router``, in ``__main__.py``.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from typing import Any, NoReturn

import typer
from typer.core import TyperCommand

from .exits import Exit, Stop

node = typer.Typer(no_args_is_help=True, help="Form a cluster, run a node, replace a lost disk.")


class ServerCommand(TyperCommand):
    """Leaves its arguments as they are, ``--help`` included, in ``ctx.args``."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.args = args
        return args


@node.command(cls=ServerCommand)
def form(ctx: typer.Context) -> None:
    """Form a cluster, once: write one data directory per node."""
    _become("holdfast_shard", "form", *ctx.args)


@node.command(cls=ServerCommand)
def run(ctx: typer.Context) -> None:
    """Run a node until TERM or INT."""
    _become("holdfast_shard", "node", *ctx.args)


@node.command(cls=ServerCommand)
def replace(ctx: typer.Context) -> None:
    """Give a node a new disk while all nodes are stopped."""
    _become("holdfast_shard", "replace", *ctx.args)


def router(ctx: typer.Context) -> None:
    """Run a router until TERM or INT."""
    _become("holdfast_router", *ctx.args)


def need_servers() -> None:
    """Raises :class:`Stop` (CONFIG) when what servers need is not installed."""
    # The servers themselves come with every installation; of what they need this is the package least likely to be
    # there for another reason.
    if importlib.util.find_spec("pysyncobj") is None:
        raise Stop(Exit.CONFIG, "the servers need more packages: pip install 'holdfast-locks[server]'")


def _become(package: str, *arguments: str) -> NoReturn:
    need_servers()
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, "-m", package, *arguments])  # noqa: S606 - no shell is meant
