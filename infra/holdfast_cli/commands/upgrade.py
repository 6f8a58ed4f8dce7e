"""``holdfast upgrade``: enables the features of a new release in a cluster."""

from __future__ import annotations

from holdfast_cli.confirmation import Yes, confirm, require_terminal
from holdfast_cli.exits import Exit
from holdfast_cli.output import note
from holdfast_common.protocol.levels import NEWEST

from .admin import ask

WARNING = (
    "You cannot roll back this step.\n"
    "After the upgrade, nodes and routers of older releases can no longer join the cluster."
)


def upgrade(yes: Yes = False) -> int:
    """Enable the features of a new release, once every node and router runs it.

    This raises the cluster to the newest level and requires the operator key.
    """
    if not yes:
        require_terminal()
        confirm(WARNING)
    result = ask(lambda admin: admin.upgrade())
    previous = f"it was at {result.before}" if result.before < result.level else "as before"
    print(f"the cluster is at level {result.level}, {previous}")
    if result.level < NEWEST:
        note(f"this release supports level {NEWEST}: install it on every node and router, then run this again")
    return Exit.OK
