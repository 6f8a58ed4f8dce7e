"""``python -m tests.system.released.record [FILE]``: record random logs and the digests that they produce.

Run this once for each level, before publishing the release that introduces it. Every log starts at level 1, and
rises to the newest.
"""

from __future__ import annotations

import lzma
import sys
import zlib
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import msgspec

from holdfast_common.protocol import changes, usage
from holdfast_common.protocol.frames import (
    COUNTED_PART,
    ENDED_BY_OWNER,
    FURTHER_PART,
    Kind,
    OperationBatch,
    Options,
    Reason,
    Stamped,
    encode,
)
from holdfast_common.protocol.levels import (
    CALL_COUNTS_LEVEL,
    NEWEST,
    OLDEST,
    POOLS_AND_KEY_EXPIRY_LEVEL,
    PORTABLE_TEXT_LEVEL,
    RESTRICTING_LEVEL,
    SPLIT_SLOTS_LEVEL,
)
from holdfast_common.protocol.messages import GroupRecord, MetaRecord, NodeRecord, SlotTable
from holdfast_common.protocol.redis_keys import HASH_PREFIX, KeyType
from holdfast_common.protocol.security.api_keys import SALT_BYTES, SECRET_CHARS, key_record
from holdfast_common.protocol.tenants import PLANS, KeyRole, Tenant, TenantState
from holdfast_shard.machine import Control, LockMachine, MetaMachine, build_entry
from holdfast_shard.machine.snapshots.format import CLIENTS
from tests.shard.machine import steps as trace_steps
from tests.shard.machine import traces
from tests.shard.machine.lockstep import World

LOGS = Path(__file__).with_name("logs")
TRACES = 80
CHANGES = 300
EVERY = 16
"""The number of entries between two recorded digests."""

LABELS = ("\U0001fa77", "\U0001faea", "a\u200db", "a\nb")
"""Labels used from level 5 on. All but the last are valid, whether or not the interpreter considers them printable."""
RARE_STEPS = (
    trace_steps.Rise(),
    trace_steps.Do(Kind.OPEN, options=Options(session=trace_steps.SESSIONS[0])),
    trace_steps.Do(Kind.ACQUIRE, lease=1),
    trace_steps.Do(Kind.END, 1, options=Options(session=trace_steps.SESSIONS[0], now=True, mode=ENDED_BY_OWNER)),
    trace_steps.Do(Kind.CREATE, name=1, options=Options(mode=int(KeyType.STRING), metadata=b"first")),
    trace_steps.Do(Kind.UPDATE, name=1, options=Options(mode=int(KeyType.STRING), metadata=b"second", steal=True)),
)
"""The start of one log. Random steps seldom make these operations succeed."""
NO_PREFIX = trace_steps.NAMES.index("")
UNFINISHED_STEPS = (
    trace_steps.Rise(),
    trace_steps.Do(Kind.CLAIM, 0, NO_PREFIX, options=Options(cursor="a", limit=COUNTED_PART)),
    trace_steps.Do(Kind.CLAIM, 1, NO_PREFIX, wait=60_000, options=Options(cursor="a", limit=FURTHER_PART)),
    trace_steps.Move("pause", (trace_steps.NAMES.index("a"),), 4000, splits=True),
)
"""A log that ends while a part of a claim waits and a name is paused, so that its snapshot has both."""
ANSWERS_AT, PAGES_AT = 4, 11
"""The positions of the plain and the packed responses in a client's row of a snapshot."""

Entry = tuple[int, int, bytes | None]


def outcome(machine: LockMachine | MetaMachine) -> dict[str, Any]:
    return {"rows": machine.rows_digest(), "snapshot": snapshot_digest(machine)}


def snapshot_digest(machine: LockMachine | MetaMachine) -> bytes:
    may_pack = isinstance(machine, LockMachine) and machine.level >= RESTRICTING_LEVEL
    return sha256(b"".join(portable(chunk) if may_pack else chunk for chunk in machine.export())).digest()


def portable(chunk: bytes) -> bytes:
    """Decompress and sort a chunk's responses, whose bytes depend on zlib and whose order depends on Python's sets."""
    kind, number, body = msgspec.msgpack.decode(chunk, type=tuple[int, int, msgspec.Raw])
    if kind != CLIENTS:
        return chunk
    rows = msgspec.msgpack.decode(body)
    for row in rows:
        row[ANSWERS_AT].sort()
        if len(row) > PAGES_AT:
            row[PAGES_AT] = sorted((page, zlib.decompress(data)) for page, data in row[PAGES_AT])
    return encode((kind, number, rows))


def with_hash(step: Any) -> Any:
    """Turn a write of a sorted set into a write of a hash, which has the same key type. Keep any other step."""
    is_key_write = isinstance(step, trace_steps.Do) and step.kind in (Kind.CREATE, Kind.UPDATE)
    if not is_key_write or step.options is None or step.options.mode != KeyType.SORTED_SET:
        return step
    return replace(step, options=msgspec.structs.replace(step.options, metadata=HASH_PREFIX + step.options.metadata))


def with_loss(rng: Random, step: Any) -> Any:
    """Make a release, or the end of a session, report a random reason. Keep any other step."""
    if not isinstance(step, trace_steps.Do) or step.kind not in (Kind.RELEASE, Kind.END):
        return step
    options = msgspec.structs.replace(step.options or Options(), reason=rng.choice(["", "hung", "r" * 257]))
    return replace(step, wait=rng.choice(list(Reason)).value, options=options)


def steps_of(seed: int) -> list[Any]:
    """Return the random steps of a lock log."""
    coordinates = seed % 4 != 0
    drawn = traces.coordinating_trace(Random(seed), 80) if coordinates else traces.trace(Random(seed), 60)
    if seed % 2:
        drawn = [*traces.polls_trace(Random(seed), 60), trace_steps.Rise()]
    if seed % 3 == 0:
        make = traces.jobs_trace if coordinates else traces.sessions_trace
        drawn = [*make(Random(seed), 80), trace_steps.Rise()]
    if seed % 5 == 4:
        make = traces.restrictions_trace if seed % 2 else traces.pauses_trace
        drawn = [*make(Random(seed), 80), trace_steps.Rise()]
    if seed % 7 >= 5:
        make = traces.checkpoints_trace if seed % 2 else traces.splitting_trace
        drawn = [*make(Random(seed), 80), trace_steps.Rise()]
    steps = [step for step in drawn if not isinstance(step, trace_steps.Swap | trace_steps.Export)]
    if seed % 4 == 1:
        steps = [with_hash(step) for step in steps]
    if seed % 5 < 3:
        rng = Random(seed)
        steps = [with_loss(rng, step) for step in steps]
    if not coordinates:
        steps.insert(seed % 10, trace_steps.Rise())
    return [*RARE_STEPS, *steps] if seed == 0 else steps


def locks(steps: Sequence[Any]) -> dict[str, Any]:
    """Record a lock log and its digests from a live replica. No replica restored from a snapshot is involved."""
    log: list[Entry] = []
    digests: dict[int, bytes] = {}
    apply = LockMachine.apply

    def noting(machine: LockMachine, index: int, term: int, payload: bytes | None) -> Any:
        result = apply(machine, index, term, payload)
        log.append((index, term, payload))
        if index % EVERY == 0:
            digests[index] = machine.digest
        return result

    with mock.patch.object(LockMachine, "apply", noting):
        world = World(compared=False)
        world.run(steps)
    genesis = world.genesis
    born = [
        genesis.cluster,
        genesis.group,
        genesis.slots,
        [msgspec.structs.astuple(each) for each in genesis.quota_shares],
    ]
    return {"genesis": born, "log": log, "digests": digests, "last": world.machine.digest, **outcome(world.machine)}


def key_of(rng: Random, name: str, role: KeyRole = KeyRole.ADMIN) -> Any:
    letters = "abcdefghijklmnopqrstuvwxyz234567"
    text = f"hf_{''.join(rng.choices(letters, k=12))}_{''.join(rng.choices(letters, k=SECRET_CHARS))}"
    return key_record(text, name, role, "", 1_790_000_000_000, bytes(SALT_BYTES))


def record_of(rng: Random) -> MetaRecord:
    plan = PLANS["unlimited"]
    tenants = tuple(
        Tenant(
            number,
            name,
            name,
            TenantState.ACTIVE,
            "unlimited",
            plan.weight,
            plan.quotas,
            (key_of(rng, "first"),),
            1,
            1,
            1,
        )
        for number, name in enumerate(("operator", "default"))
    )
    nodes = tuple(NodeRecord(node, f"10.0.0.{node}:7001", f"identity-{node}") for node in (1, 2, 3))
    groups = tuple(GroupRecord(group, (1, 2, 3)) for group in (0, 1, 2))
    return MetaRecord(1, "cluster", nodes, groups, SlotTable(1, b"\1\0" * 4096), tenants)


def change_of(rng: Random, machine: MetaMachine, number: int) -> changes.Change:
    """Return a random change. Most come from the operator; some use unauthorized keys or unknown tenants."""
    tenants = list(machine.tenancy.tenants.values())
    tenant = rng.choice(tenants)
    keys = [key.id for each in tenants for key in each.keys]
    named = tenant.id if rng.random() < 0.9 else "nobody"
    quotas = {"held": rng.randrange(1000), "rate": rng.randrange(1, 1000)}
    plan = PLANS["standard"]
    made: list[changes.Action] = [
        changes.CreateTenant(
            f"t{rng.randrange(12)}", "Shop", "standard", plan.weight, plan.quotas, key_of(rng, "first")
        ),
        changes.SetTenant(named, rng.choice([None, "Other"]), None, rng.choice([None, 7, 0]), quotas),
        changes.SuspendTenant(named),
        changes.ResumeTenant(named),
        changes.DeleteTenant(named),
        changes.CreateKey(named, key_of(rng, "more", rng.choice(list(KeyRole)))),
        changes.RotateKey(rng.choice(keys), f"r{number:011}", bytes(SALT_BYTES), bytes(32)),
        changes.RevokeKey(rng.choice(keys)),
        changes.Note(tenant.number, "lock.break", f"lock-{number}", {"reason": "because"}),
    ]
    if machine.level >= PORTABLE_TEXT_LEVEL:
        label = rng.choice(LABELS)
        made += [changes.SetTenant(named, label), changes.CreateKey(named, key_of(rng, label))]
    if machine.level >= POOLS_AND_KEY_EXPIRY_LEVEL:
        pool, lifetime_ms = rng.choice(["default", "p1", "p2"]), rng.choice([999, 1000, 60_000])
        successor = (f"r{number:011}", bytes(SALT_BYTES), bytes(32))
        made += [
            changes.CreateExpiringKey(named, key_of(rng, "brief"), lifetime_ms),
            changes.RotateKeyWithExpiry(
                rng.choice(keys), *successor, rng.choice([0, 20, 1000]), rng.choice([None, lifetime_ms])
            ),
            changes.CreatePool(pool, rng.randrange(3)),
            changes.CreateTenantInPool(
                f"t{rng.randrange(12)}", "Shop", "standard", plan.weight, plan.quotas, pool=pool
            ),
            changes.SetClusterWithPools(new_tenant_pool=pool),
        ]
    if machine.level >= SPLIT_SLOTS_LEVEL:
        made += [
            changes.SuspendTenantWithReason(named, rng.choice(["unpaid bill", "r" * 257, *LABELS])),
            changes.CreateKey(rng.choice(["operator", named]), key_of(rng, "sign-up", KeyRole.TENANTS)),
            changes.SetClusterWithSplits(groups=rng.randrange(4), pool=rng.choice([None, "p1"])),
        ]
    actor = machine.tenancy.tenants[0].keys[0].id if rng.random() < 0.7 else rng.choice(keys)
    id_ = rng.choice([number, number, number, max(number - 3, 0)]).to_bytes(16, "big")
    expected = rng.choice([0, 0, 0, tenant.version, 1])
    return changes.Change(id_, actor, "10.0.0.9:1", 1_790_000_000_000 + number, rng.choice(made), expected)


def report_of(rng: Random, machine: MetaMachine, number: int) -> bytes:
    """Return a router's random key usage report. Some reports are late, and some name unknown keys or tenants."""
    parts = []
    for tenant in rng.choices(list(machine.tenancy.tenants.values()), k=2):
        keys = [
            usage.KeyCounts(
                key,
                tuple(rng.randrange(100) for _ in usage.COUNTER_NAMES),
                {f"10.0.1.{rng.randrange(20)}": 1_790_000_000_000 + number},
            )
            for key in [*(key.id for key in tenant.keys), f"revoked{rng.randrange(20)}"]
        ]
        fields = (tenant.number if rng.random() < 0.9 else 999, rng.randrange(1000), keys)
        if machine.level >= CALL_COUNTS_LEVEL and rng.random() < 0.5:
            refused = {each.key: tuple(rng.randrange(3) for _ in usage.QUOTA_CAUSES) for each in keys}
            parts.append(usage.CallTenantReport(*fields, quota_refusals=refused))
        else:
            parts.append(usage.TenantReport(*fields))
    return encode(usage.RouterReport(f"router-{rng.randrange(3)}", rng.choice([number, number, number // 2]), parts))


def raising(term: int, frames: list[bytes]) -> bytes:
    return build_entry(term, 40, frames, Control(NEWEST, 220_000_000))


def meta(seed: int) -> dict[str, Any]:
    rng = Random(seed)
    record = record_of(rng)
    machine = MetaMachine(record, OLDEST)
    log: list[Entry] = []
    digests: dict[int, bytes] = {}
    for index in range(1, CHANGES + 1):
        term = 1 + index // 100
        payload = None
        if index > 1 and index % 100:
            if rng.random() < 0.25:
                kind, address, options = Kind.METER, "", Options(change=report_of(rng, machine, index))
            elif rng.random() < 0.9:
                kind, address, options = Kind.CHANGE, "", Options(change=encode(change_of(rng, machine, index)))
            else:
                kind, address, options = Kind.ANNOUNCE, f"10.0.0.{rng.randrange(5)}:7002", Options()
            section = OperationBatch(
                0, 0, bytes([kind]), [0], [address], [0], [rng.randrange(5)], [0], [0], {0: options}
            )
            frames = [encode([Stamped(0, b"\xff\xff", section)])]
            payload = build_entry(term, index, frames) if index != 40 else raising(term, frames)
        machine.apply(index, term, payload)
        log.append((index, term, payload))
        if index % EVERY == 0:
            digests[index] = machine.digest
    return {"genesis": encode(record), "log": log, "digests": digests, "last": machine.digest, **outcome(machine)}


def write(logs: dict[str, list[dict[str, Any]]], path: str | Path) -> None:
    with lzma.open(path, "wb") as file:
        file.write(msgspec.msgpack.encode(logs))


def main(path: str | Path | None = None) -> None:
    lock_steps = [*map(steps_of, range(TRACES)), UNFINISHED_STEPS]
    found = {"locks": [locks(steps) for steps in lock_steps], "meta": [meta(seed) for seed in range(3)]}
    write(found, path or LOGS / f"level-{NEWEST}.xz")


if __name__ == "__main__":
    main(*sys.argv[1:])
