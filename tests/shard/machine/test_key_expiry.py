"""API keys that expire, and rotations with an overlap, in the meta machine."""

from __future__ import annotations

import math
import random

import pytest

from holdfast_common.protocol.changes import (
    Action,
    Change,
    CreateExpiringKey,
    CreateKey,
    DeleteTenant,
    RevokeKey,
    RotateKeyWithExpiry,
    SuspendTenant,
)
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.levels import BILLING_LEVEL, CUT_ROTATIONS_LEVEL, DISTRIBUTED_LEVEL, OLDEST
from holdfast_common.protocol.limits import (
    API_KEY_LIFETIME_MS_MAX,
    API_KEY_LIFETIME_MS_MIN,
    KEYS_PER_TENANT_MAX,
    TENANTS_MAX,
)
from holdfast_common.protocol.tenants import KeyRole
from holdfast_shard.machine.meta_state import tenancy
from tests.shard.machine.meta_driver import OWNER, RULER, Meta, create, new
from tests.support.sampling import mostly_long


class TimedMeta(Meta):
    """A meta machine whose changes carry the time ``now_ms``."""

    now_ms = 10_000

    def make(self, action, key=RULER, expected=0):
        self.made += 1
        return self.send(Change(self.made.to_bytes(16, "big"), key, "", self.now_ms, action, expected))

    def ends(self, tenant: int = 1) -> dict[str, float]:
        expiries = self.machine.tenancy.expiries
        return {key.id: expiries[key.id].expires_ms or math.inf for key in self.tenant(tenant).keys if key.id != OWNER}


B, C, D = (new(name).id for name in "bcd")


def expiring(key: str, lifetime_ms: int, tenant: str = "tenant1", prefix: str = "") -> Action:
    return CreateExpiringKey(tenant, new(key, KeyRole.ADMIN, prefix), lifetime_ms)


def rotation(old: str, successor: str, overlap_ms: int, lifetime_ms: int | None = None) -> Action:
    return RotateKeyWithExpiry(old, successor, new("b").salt, new("b").digest, overlap_ms, lifetime_ms)


@pytest.fixture
def meta() -> TimedMeta:
    """Return a machine with the key B, which expires at 15,000."""
    meta = TimedMeta()
    assert meta.code(expiring(B, 5000, prefix="jobs/")) == 0
    return meta


def test_rotation_keeps_the_attributes_is_audited_and_is_applied_once(meta: TimedMeta) -> None:
    change = Change(b"r" * 16, OWNER, "", 11_000, rotation(B, C, 2000))
    response, state = meta.send(change), meta.state()
    assert meta.ends() == {B: 13_000, C: 16_000}
    assert {(key.name, key.role, key.prefix) for key in meta.tenant(1).keys[1:]} == {(B, "admin", "jobs/")}
    assert (meta.last.action, meta.last.before["expires_ms"]) == ("key.rotate", 15_000)
    assert (meta.last.after["expires_ms"], meta.last.after["old_key_expires_ms"]) == (16_000, 13_000)
    assert meta.send(Change(change.id, OWNER, "", 12_000, rotation(B, D, 2000))) == response
    assert meta.state() == state


@pytest.mark.parametrize("level", range(OLDEST, DISTRIBUTED_LEVEL))
def test_earlier_levels_cannot_decode_an_expiry(level: int) -> None:
    for action in (expiring(B, 5000), rotation(OWNER, B, 1)):
        assert Meta(level=level).code(action) == Code.BAD_MESSAGE


def test_durations_are_accepted_up_to_their_limits(meta: TimedMeta) -> None:
    least, most = API_KEY_LIFETIME_MS_MIN, API_KEY_LIFETIME_MS_MAX
    for action in (expiring(C, least - 1), expiring(C, most + 1), rotation(B, C, -1), rotation(B, C, most + 1)):
        assert meta.code(action) == Code.INVALID
    assert meta.code(rotation(B, C, most, most)) == meta.code(rotation(B, D, 0, least)) == 0
    meta.now_ms = (1 << 64) - 1
    assert meta.code(expiring(B, most)) == Code.INVALID


def test_key_makes_changes_until_it_expires(meta: TimedMeta) -> None:
    meta.now_ms = 14_999
    assert meta.code(rotation(B, C, 1000), B) == 0
    meta.now_ms = 15_000
    assert meta.code(RevokeKey(C), B) == Code.FORBIDDEN


def test_key_cannot_create_a_key_that_outlives_it_or_has_a_wider_prefix(meta: TimedMeta) -> None:
    assert meta.code(CreateKey("tenant1", new(D, prefix="jobs/"))) == 0
    meta.now_ms = 11_000
    for action in (
        CreateKey("tenant1", new(C, prefix="jobs/")), expiring(C, 4001, prefix="jobs/"), rotation(B, C, 0, 4001),
        expiring(C, 1000), rotation(OWNER, C, 1, 1000),
    ):  # fmt: skip
        assert meta.code(action, B) == Code.FORBIDDEN
    assert meta.code(rotation(B, C, 1000), B) == 0
    assert meta.ends() == {B: 12_000, C: 15_000, D: math.inf}


@pytest.mark.parametrize("lifetime_ms", [None, 60_000])
def test_rotation_without_a_lifetime_is_cut_to_the_callers_end_from_level_11(lifetime_ms: int | None) -> None:
    for level, code, ends in ((BILLING_LEVEL, Code.FORBIDDEN, None), (CUT_ROTATIONS_LEVEL, 0, 15_000)):
        meta = TimedMeta(level=level)
        meta.make(expiring(B, 5000))
        meta.make(expiring(D, lifetime_ms) if lifetime_ms else CreateKey("tenant1", new(D)))
        assert (meta.code(rotation(D, C, 0), B), meta.ends().get(C)) == (code, ends)


def test_key_can_repeat_its_own_rotation_during_the_overlap(meta: TimedMeta) -> None:
    assert meta.code(rotation(OWNER, C, 1000), OWNER) == meta.code(rotation(C, D, 0), OWNER) == 0
    assert meta.ends()[D] == math.inf


def test_operator_keeps_an_admin_key_that_never_expires(meta: TimedMeta) -> None:
    assert meta.code(expiring(C, 5000, "operator")) == 0
    for action in (RevokeKey(RULER), rotation(RULER, D, 0, 5000), rotation(RULER, D, 1000, 5000)):
        assert meta.code(action) == Code.CONFLICT
    assert meta.code(rotation(RULER, D, 1000)) == 0
    assert meta.code(RevokeKey(D)) == Code.CONFLICT
    assert meta.code(CreateKey("tenant1", new("lasting")), C) == 0, "an operator's expiry does not limit tenants"


def test_only_valid_keys_use_up_the_limit_of_a_tenant(meta: TimedMeta) -> None:
    for number in range(KEYS_PER_TENANT_MAX - 2):
        assert meta.code(rotation(OWNER, f"{number:012}", 60_000)) == 0
    assert meta.code(rotation(OWNER, C, 1000)) == Code.CONFLICT
    meta.now_ms = 15_000
    assert meta.code(rotation(OWNER, C, 1000)) == 0
    assert len(meta.tenant(1).keys) == KEYS_PER_TENANT_MAX
    assert B not in meta.ends()


def test_only_valid_keys_use_up_the_limit_of_the_cluster(meta: TimedMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenancy, "KEYS_MAX", TENANTS_MAX + 1)
    meta.make(create(key=new(C)))
    assert meta.code(expiring(D, 5000, "acme")) == Code.CONFLICT
    meta.now_ms = 15_000
    assert meta.code(expiring(D, 5000, "acme")) == 0
    assert meta.ends() == {}


def test_deleted_tenant_leaves_no_expiry(meta: TimedMeta) -> None:
    assert meta.code(SuspendTenant("tenant1")) == meta.code(DeleteTenant("tenant1")) == 0
    assert meta.machine.record.key_expiries == {}


@pytest.mark.parametrize("seed", mostly_long(range(10), fast=2))
def test_random_rotations_match_a_model_across_snapshots(seed: int) -> None:
    rng, meta = random.Random(seed), TimedMeta()
    meta.make(CreateKey("tenant1", new(B)))
    ends, lifetimes, replaced = {B: math.inf}, {B: math.inf}, set()
    for number in range(80):
        now_ms = meta.now_ms = meta.now_ms + rng.choice([-100, 0, 500, 1000])
        old, successor = rng.choice(list(ends)), f"{number:012}"
        overlap_ms, lifetime_ms = rng.choice([0, 500, 3000, 60_000]), rng.choice([None, None, 1000, 9000])
        assert meta.code(rotation(old, successor, overlap_ms, lifetime_ms)) == 0
        if overlap_ms and ends[old] > now_ms:
            ends = {key: end for key, end in ends.items() if end > now_ms or key not in replaced}
            ends[old] = min(ends[old], now_ms + overlap_ms)
            replaced.add(old)
        else:
            del ends[old]
        lifetimes[successor] = lifetime_ms or lifetimes[old]
        ends[successor] = now_ms + lifetimes[successor]
        if rng.random() < 0.2:
            meta.machine.restore(list(meta.machine.export()))
        assert meta.ends() == ends
