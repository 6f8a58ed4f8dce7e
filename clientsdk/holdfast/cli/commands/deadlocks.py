"""``holdfast deadlocks``: the cycles of tasks and threads that wait for each other's locks."""

from __future__ import annotations

from holdfast.cli.exits import Exit
from holdfast.cli.output import Json, day, duration, print_json, print_rows

from .admin import Tenant, ask


def deadlocks(tenant: Tenant = "", as_json: Json = False) -> int:
    """List the current deadlocks and those of the last hour, with the programs and locks of each."""
    found = ask(lambda admin: admin.deadlocks(tenant), as_tenant=not tenant)
    if as_json:
        print_json({"deadlocks": found})
        return Exit.OK
    current = sum(not each.ended for each in found)
    print(f"Deadlocks: {current} now, {len(found) - current} ended in the last hour.")
    for each in found:
        print(f"\nDeadlock {each.id}, detected {day(each.detected_ms)}{', ended' if each.ended else ''}")
        rows = [
            (
                str(one.process or one.address or "-"), one.task or "-", ", ".join(one.holds) or "-", one.waits_for,
                duration(one.waited_ms) + (", failed" if one.failed else ""),
            )
            for one in each.waiters
        ]  # fmt: skip
        print_rows(("process", "task", "holds", "waits for", "waited"), rows)
        if each.omitted:
            print(f"Waiters not shown: {each.omitted}.")
    return Exit.OK
