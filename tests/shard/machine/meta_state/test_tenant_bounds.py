"""With the maximum number of tenants and keys, every tenant can get a first key and the cluster record fits in a
message."""

from __future__ import annotations

import msgspec

from holdfast.protocol._key_expiry import KeyExpiry
from holdfast.protocol.changes import CreateKey, RevokeKey, RotateKey
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import encode
from holdfast.protocol.limits import (
    DISPLAY_BYTES_MAX,
    GROUP_POOLS_MAX,
    KEY_NAME_BYTES_MAX,
    KEY_PREFIX_BYTES_MAX,
    KEYS_MAX,
    KEYS_PER_TENANT_MAX,
    MESSAGE_BYTES_MAX,
    PLAN_BYTES_MAX,
    POOL_NAME_CHARS_MAX,
    QUOTA_MAX,
    SLOTS,
    TENANT_ID_CHARS_MAX,
    TENANTS_MAX,
    WEIGHT_MAX,
)
from holdfast.protocol.messages import GroupRecord, MetaDelta, NodeRecord, PoolRecord, SlotTable
from holdfast.protocol.security.api_keys import DIGEST_BYTES, ID_CHARS, SALT_BYTES
from holdfast.protocol.tenants import ApiKey, KeyRole, Quotas, Tenant, TenantState
from holdfast_shard.formation import GROUPS_MAX
from holdfast_shard.machine.meta import ADDRESS_BYTES_MAX
from tests.shard.machine.meta_driver import QUOTAS, Meta, create, new
from tests.support.tenants import TENANTS, meta_of

WIDE = "\U0001f512"
"""A character that takes four bytes in UTF-8."""
LATE_MS = 1 << 62


def wide(bytes_max: int) -> str:
    return WIDE * (bytes_max // 4)


def large_key(number: int) -> ApiKey:
    number_text, name, prefix = f"{number:{WIDE}>{ID_CHARS}}", wide(KEY_NAME_BYTES_MAX), wide(KEY_PREFIX_BYTES_MAX)
    return ApiKey(number_text, name, KeyRole.ADMIN, prefix, bytes(SALT_BYTES), bytes(DIGEST_BYTES), LATE_MS)


def full(tenants: int, more_keys: int) -> Meta:
    """Return a machine with ``tenants`` tenants, each with a key except the last, and ``more_keys`` extra keys. All
    fields have their maximum size."""
    quotas = Quotas(*(QUOTA_MAX for _ in QUOTAS.__struct_fields__))
    numbers = iter(range(tenants + more_keys))
    made = []
    for number in range(2, tenants):
        more = min(KEYS_PER_TENANT_MAX - 1, more_keys)
        more_keys -= more
        keys = tuple(large_key(next(numbers)) for _ in range(1 + more)) if number < tenants - 1 else ()
        name, display, plan = f"{number:x<{TENANT_ID_CHARS_MAX}}", wide(DISPLAY_BYTES_MAX), wide(PLAN_BYTES_MAX)
        state = TenantState.SUSPENDED
        made.append(Tenant(number, name, display, state, plan, WEIGHT_MAX, quotas, keys, LATE_MS, LATE_MS, LATE_MS))
    assert more_keys == 0
    return Meta(meta_of(*TENANTS, *made))


def test_first_key_of_a_tenant_and_key_rotation_are_allowed_when_the_key_table_is_full() -> None:
    meta = full(300, KEYS_MAX - TENANTS_MAX)
    last = meta.tenant(299).id
    assert meta.code(CreateKey(meta.tenant(298).id, new("second"))) == Code.CONFLICT
    assert meta.code(CreateKey("tenant1", new("mine"))) == Code.CONFLICT
    assert meta.code(CreateKey(last, new("first"))) == 0
    assert meta.code(CreateKey(last, new("second"))) == Code.CONFLICT
    assert meta.code(create(key=new("acme"))) == 0
    old = meta.tenant(2).keys[0].id
    assert meta.code(RotateKey(old, new("rotated").id, bytes(SALT_BYTES), bytes(DIGEST_BYTES))) == 0
    assert meta.code(RevokeKey(meta.tenant(2).keys[1].id)) == 0
    assert meta.code(CreateKey(last, new("second"))) == 0
    assert meta.code(CreateKey(last, new("third"))) == Code.CONFLICT


def test_largest_cluster_record_fits_in_message() -> None:
    meta = full(TENANTS_MAX, KEYS_MAX - TENANTS_MAX)
    meta.make(CreateKey(meta.tenant(TENANTS_MAX - 1).id, new("last")))
    assert meta.code(create()) == Code.CONFLICT
    record = meta.machine.record
    assert sum(len(tenant.keys) for tenant in record.tenants) == KEYS_MAX
    nodes = tuple(NodeRecord(number, "a" * ADDRESS_BYTES_MAX, "i" * 64) for number in range(1, 1001))
    groups = tuple(GroupRecord(number, tuple(range(1000, 1009))) for number in range(GROUPS_MAX + 1))
    expiries = {key.id: KeyExpiry(LATE_MS, LATE_MS, key.id) for tenant in record.tenants for key in tenant.keys}
    table = SlotTable(LATE_MS, bytes(2 * SLOTS))
    pools = tuple(
        PoolRecord(number, "p" * POOL_NAME_CHARS_MAX, tuple(range(number, GROUPS_MAX, GROUP_POOLS_MAX - 1)), table)
        for number in range(1, GROUP_POOLS_MAX)
    )
    tenants = tuple(msgspec.structs.replace(tenant, pool=GROUP_POOLS_MAX - 1) for tenant in record.tenants)
    record = msgspec.structs.replace(
        record, nodes=nodes, groups=groups, table=table, tenants=tenants, key_expiries=expiries, added_pools=pools
    )
    assert len(encode(record)) < MESSAGE_BYTES_MAX
    gone = tuple(range(1 << 20, (1 << 20) + TENANTS_MAX))
    whole = MetaDelta(0, LATE_MS, record.tenants, gone, nodes, groups, table, key_expiries=expiries, added_pools=pools)
    assert len(encode(whole)) < MESSAGE_BYTES_MAX
