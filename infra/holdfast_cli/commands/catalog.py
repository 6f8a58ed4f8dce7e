"""Lists the subcommands, and imports each only when it is needed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

import typer
from typer.core import TyperCommand

from holdfast_cli.separator import BackupCheck, CommandRunner, ServerCommand

LOCKS, ADMINISTRATION, SERVERS = "Locks", "Administration", "Servers"
"""The section headings of the help output."""


class Entry(NamedTuple):
    section: str
    path: str
    """The function or group, as ``MODULE.NAME`` in this package."""
    kind: type[TyperCommand] = TyperCommand
    is_scripted: bool = False
    """Whether scripts run the command so often that :mod:`holdfast_cli.plain_arguments` should parse for it."""
    members: tuple[str, ...] = ()
    """The paths of a group's commands that other modules define."""


CATALOG: Final = {
    "lock": Entry(LOCKS, "lock.lock", CommandRunner, is_scripted=True),
    "steal": Entry(LOCKS, "steal.steal", CommandRunner, is_scripted=True),
    "acquire": Entry(LOCKS, "pipeline.acquire", is_scripted=True),
    "renew": Entry(LOCKS, "pipeline.renew", is_scripted=True),
    "release": Entry(LOCKS, "pipeline.release", is_scripted=True),
    "get": Entry(LOCKS, "inspect.get", is_scripted=True),
    "list": Entry(LOCKS, "inspect.list_", is_scripted=True),
    "check": Entry(LOCKS, "inspect.check", is_scripted=True),
    "break": Entry(LOCKS, "inspect.break_", is_scripted=True),
    "checkpoint": Entry(LOCKS, "checkpoint.checkpoint", is_scripted=True),
    "jobs": Entry(LOCKS, "jobs.jobs"),
    "top": Entry(LOCKS, "contention.top"),
    "deadlocks": Entry(LOCKS, "deadlocks.deadlocks"),
    "traces": Entry(LOCKS, "traces.traces"),
    "locks": Entry(LOCKS, "inspect.locks", members=("contention.history", "records.lost", "records.timeouts")),
    "up": Entry(SERVERS, "up.up", CommandRunner),
    "init": Entry(SERVERS, "init.init"),
    "status": Entry(SERVERS, "status.status", is_scripted=True),
    "bench": Entry(SERVERS, "bench.bench"),
    "router": Entry(SERVERS, "servers.router", ServerCommand),
    "certs": Entry(SERVERS, "certs.certs"),
    "upgrade": Entry(SERVERS, "upgrade.upgrade"),
    "backup": Entry(SERVERS, "backup.backup"),
    "restore": Entry(SERVERS, "restore.restore", BackupCheck),
    "cluster": Entry(SERVERS, "cluster.cluster"),
    "pool": Entry(SERVERS, "pools.pool"),
    "node": Entry(SERVERS, "servers.node", members=("nodes.token", "nodes.remove")),
    "agent": Entry(SERVERS, "agent.agent"),
    "audit": Entry(ADMINISTRATION, "admin.audit"),
    "usage": Entry(ADMINISTRATION, "usage.usage"),
    "stats": Entry(ADMINISTRATION, "stats.stats"),
    "tenant": Entry(ADMINISTRATION, "tenants.tenant"),
    "key": Entry(ADMINISTRATION, "tenants.key"),
    "sessions": Entry(ADMINISTRATION, "admin.sessions"),
}


def load(path: str) -> Any:
    """Import the function or group at the path of an :class:`Entry`."""
    module, name = path.split(".")
    return getattr(import_module(f".{module}", __package__), name)


class Commands(Mapping[str, Any]):
    """Typer's commands by name. Each is built when it is first looked up."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __iter__(self) -> Iterator[str]:
        return iter(CATALOG)

    def __len__(self) -> int:
        return len(CATALOG)

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build(name, CATALOG[name])
        return self._built[name]


def _build(name: str, entry: Entry) -> Any:
    parent, target = typer.Typer(), load(entry.path)
    if isinstance(target, typer.Typer):
        parent.add_typer(target, name=name, rich_help_panel=entry.section)
    else:
        parent.command(name, cls=entry.kind, rich_help_panel=entry.section)(target)
    for path in entry.members:
        parent.command()(load(path))
    built: dict[str, Any] = dict(typer.main.get_group(parent).commands)
    command = built.pop(name)
    for member in built.values():
        command.add_command(member)
    return command
