"""The rare states and the faults that a long search must reach."""

from __future__ import annotations

from collections.abc import Iterable

from tests.simulation.change_plans import CHANGE_FAULTS, MOMENTS
from tests.simulation.disk_plans import DISK_FAULTS
from tests.simulation.machine_plans import MACHINE_FAULTS
from tests.simulation.plan import FAULT_KINDS, RECIPE_STEPS
from tests.simulation.totals import RESOURCES
from tests.simulation.zone_plans import ZONE_FAULTS

STATES = (
    "acquire cancelled",
    "another tenant ended a large session",
    "another tenant left many marks",
    "another tenant released a tree",
    "ambush: raise proposed",
    "asked again under one id",
    "body cancelled by a loss",
    "broken by the operator",
    "delegated",
    "disk replaced",
    "ended, expired",
    "ended, timed_out",
    "expired under a partition",
    "held by one of several tasks",
    "nested by its task",
    "held twice by its session",
    "journal rotted",
    "known absent",
    "leader elected",
    "leader moved by the controller",
    "leader transfer",
    "log truncated",
    "lost before its release",
    "lost from a session over HTTP",
    "lost, expired",
    "lost, forced",
    "lost, session_ended",
    "lost, stolen",
    "node stopped by JournalDamaged",
    "node stopped by JournalFailed",
    "node stopped by JournalFull",
    "operation repeated",
    "power lost in the midst of a write",
    "process ended during a sync",
    "read ahead of the log",
    "recall lost",
    "refused by a node that does not lead",
    "release without an answer",
    "released by another",
    "said goodbye",
    "batch of unknown outcome",
    "batch rejected",
    "session ended by another",
    "session ended by its owner",
    "session ended over HTTP",
    "released lazily",
    "share moved",
    "share used up",
    "snapshot installed",
    "snapshot written",
    "stolen now",
    "stolen",
    "tenants wait for each other",
    "torn tail cut",
    "upgraded",
    "waiter granted",
    "work deferred",
    # Of losses, and of holds that are taken with ``now``.
    "acquire repeated at the next agent",
    "an agent was silent until the deadline",
    "delegated hold taken at once",
    "granted after a hold was taken at once",
    "loss reported",
    "released by force at once",
    "robbed holder beside the next one",
    # Of ``/v1/hold``, ``Attach`` and repeated requests.
    "ended session refused beside its successor",
    "hold by a connection",
    "hold granted without a stream",
    "hold renewed by its router",
    "hold resumed",
    "hold told of its loss",
    "late copy refused",
    "late copy refused through a restarted router",
    "lost from an attached session",
    "released for a third party",
    "released with the holder's proof",
    "resumable hold",
    "session kept by Attach",
    "session sealed",
    "wait repeated after its round",
    "lease outlived its leader",
    # Of checkpoints.
    "checkpoint deleted",
    "checkpoint of an earlier holder loaded",
    "checkpoint saved beside an agent",
    "checkpoint saved over HTTP",
    "checkpoint saved through the SDK",
    "concurrent saves acknowledged",
    "save cancelled",
    "save of a shared lock refused",
    "save of unknown outcome",
    "save refused below its level",
    "save with a used number refused",
    "token used by two savers",
)
"""The states that the runs with ordinary locks must reach, in addition to every kind of fault."""

RECIPE_STATES = (
    "Claim lost in its block",
    "Leadership lost in its block",
    "LockSet lost in its block",
    "claimed by a prefix",
    "claimed from a list",
    "gate refused a token",
    "job acquired again after a mark",
    "job called again after definite errors",
    "job called late with a schedule",
    "job cut off at its ACQUIRE",
    "job cut off at its GET",
    "job cut off at its MARK",
    "job left in doubt by QuotaExceeded",
    "job refused by QuotaExceeded",
    "job refused by Throttled",
    "job skipped",
    "job skipped while it runs",
    "job started again",
    "held name skipped",
    "leader observed",
    "locks of several groups held together",
    "nothing to claim",
    "offer finished in one step",
    "offer of unknown outcome",
    "offer refused",
    "offered again while claimed",
    "recipe cancelled",
    "recipe through an agent",
    "tree lock waits for another name",
    "tree locks held side by side",
    "tunnel ended by its agent",
    "value proclaimed",
    "window finished in one step",
    "work done",
    "work done without waiting",
    *(f"checkpoint used by {recipe}" for recipe in ("claims", "election", "once", "tree")),
    *(f"{recipe} checked after the faults" for recipe in RECIPE_STEPS),
)
"""The states that the runs with recipes must reach."""

OUTAGE_STATES = ("lock group down", "meta group down", "another pool down")
RESTORE_STATES = ("checkpoint restored", "keys restored", "pools restored", "restored by init")

CHANGE_STATES = (
    *MOMENTS,
    *(f"ambush: {moment}" for moment in MOMENTS),
    "all first nodes gone",
    "change settled",
    "dead node removed",
    "disk of a changing cluster replaced",
    "gate moved",
    "key moved",
    "key without a TTL moved",
    "leader zone set",
    "list of voters truncated",
    "name moved",
    "newcomer withdrawn",
    "node replaced by its address",
    "node stopped by NodeRemoved",
    "node stopped by OldCopy",
    "offer moved",
    "operation answered MOVED",
    "removal cancelled",
    "replica deleted and created again",
    "slot stayed, pinned",
    "slots moved in an added pool",
    "sole voter got a partner",
    "two disks of a changing cluster replaced",
    "voters of the meta group changed",
    "whole slots moved",
    "whole slots moved at the level of splits",
    "window moved",
)
"""The states that the runs with changes of the cluster must reach."""

SPLIT_STATES = (
    "drain settled at one slot",
    "name stayed behind",
    "slot moved on without its straggler",
    "slot returned to its straggler",
    "straggler followed",
    "upgrade interrupted",
    "whole slots moved",
)
"""The states that the runs with changes of groups must reach, also with long leases."""

GROUP_STATES = (
    *SPLIT_STATES,
    *(f"{kind} watch followed a move" for kind in ("name", "prefix", "tag")),
    *(f"straggler watched by its {kind}" for kind in ("name", "prefix", "tag")),
    "backup with stragglers",
    "checkpoint listed",
    "checkpoint moved",
    "checkpoint of a straggler saved",
    "checkpoint watched",
    "claimed under a tag whose slot has moved",
    "straggler claimed",
    "straggler listed by a prefix",
    "straggler listed by its tag",
    "straggler stayed while another followed",
    "watches checked after the faults",
)

KEY_STATES = (
    "foreign name left alone",
    "key created after a recall",
    "key extended",
    "key granted",
    "key handed over",
    "key lost its TTL",
    "key refused",
    "key set by a transaction",
    "key shortened",
    "key without a TTL granted",
    "key without a TTL not revoked",
    "member of a sorted set",
    "release of a hash repeated",
    "revoked key looks foreign",
    "two keys renewed by one script",
)
"""The states that the runs with Redis clients must reach."""

SPACED_STATES = (
    "covered hold kept",
    "fault survived by a hold",
    "rolling restart finished",
    "moved between healthy routers",
)
"""The states that the runs within the assumptions of guarantee 8 must reach."""

QUOTA_STATES = (
    *(state.format(each) for each in RESOURCES for state in ("refused by the quota of {}", "total of {} reached")),
    "quotas changed",
    "shares at rest",
    "tenant created",
    "tenant paused",
)
"""The states that the runs with further tenants must reach."""

POOL_STATES = (
    "group refused a tenant of another pool",
    "pool founded",
    "tenant created in a pool",
)
"""The states that the runs with pools must reach."""

FOUNDING_STATES = (
    "empty node joined",
    "formation passed on",
    "founded again after a total loss",
    "founding begun again",
    "founding continued",
    "init ended with ClusterExists",
    "init ended with FoundersLost",
    "init killed",
    "init killed with its record",
    "old key rejected",
    "power lost before the formation",
)
"""The states that the runs with foundings must reach."""

RELEASE_STATES = (
    "agent shut down",
    "freed at once by its LockID",
    "long lease freed by its release",
    "object of a renewed lock reused",
    "program busy for two TTLs",
    "program stopped for two TTLs",
    "reclaimed after an overlooked loss",
    "release redelivered beside a suspended agent",
    "renewal outlasted the first deadline",
    "renewed lock broken",
    "renewed lock released by its first client",
)
"""The states that the runs with long leases must reach."""


def _counters(states: Iterable[str], faults: Iterable[str] = ()) -> list[str]:
    return [*(f"state: {state}" for state in states), *(f"fault: {fault}" for fault in faults)]


EXPECTED = {
    "locks": _counters(STATES, (*FAULT_KINDS, "flaky", "move_node", "slow_disks")),
    "releases": _counters((*RELEASE_STATES, *SPLIT_STATES)),
    "recipes": _counters(RECIPE_STATES),
    "keys": _counters(KEY_STATES),
    "quotas": _counters(QUOTA_STATES),
    "pools": _counters(POOL_STATES),
    "changes": _counters(CHANGE_STATES, CHANGE_FAULTS),
    "groups": _counters(GROUP_STATES),
    "restores": _counters(RESTORE_STATES),
    "outages": _counters(OUTAGE_STATES),
    "foundings": _counters(FOUNDING_STATES),
    "spaced": _counters(SPACED_STATES, (*ZONE_FAULTS, *DISK_FAULTS)),
    "machines": _counters(("covered hold kept", "fault survived by a hold"), MACHINE_FAULTS),
    "wide": _counters(("covered hold kept", "cycle beside renewals"), ("slow_disks", "slow_majority")),
}
"""The counters that each kind of plan is meant to raise."""
