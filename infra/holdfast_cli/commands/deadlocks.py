"""``holdfast deadlocks``: the cycles of tasks and threads that wait for each other's locks."""

from __future__ import annotations

from holdfast_cli.exits import Exit
from holdfast_cli.output import Json, format_duration, format_time, print_json
from holdfast_cli.tables import print_fitted

from .admin import Tenant, ask


def deadlocks(tenant: Tenant = "", as_json: Json = False) -> int:
    """List the current deadlocks and those of the last hour, with the programs and locks of each."""
    cycles = ask(lambda admin: admin.deadlocks(tenant), as_tenant=not tenant)
    if as_json:
        print_json({"deadlocks": cycles})
        return Exit.OK
    current = sum(not cycle.ended for cycle in cycles)
    ended = len(cycles) - current
    print(f"Deadlocks: {current} now, {ended} ended. The router remembers ended ones for an hour, unless it restarts.")
    for cycle in cycles:
        print(f"\nDeadlock {cycle.id}, detected {format_time(cycle.detected_ms)}{', ended' if cycle.ended else ''}")
        rows = [
            (
                str(waiter.process or waiter.address or "-"), waiter.task or "-", ", ".join(waiter.holds) or "-",
                waiter.waits_for,
                format_duration(waiter.waited_ms) + (", failed" if waiter.failed else ""),
            )
            for waiter in cycle.waiters
        ]  # fmt: skip
        print_fitted(("process", "task", "holds", "waits for", "waited"), rows, ("task",))
        if cycle.omitted:
            print(f"Waiters not shown: {cycle.omitted}.")
    return Exit.OK
