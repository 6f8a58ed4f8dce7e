"""With the maximum number of tenants and keys, every tenant can get a first key. The largest cluster record and layout
fit in a message."""

from __future__ import annotations

import msgspec

from holdfast_common.protocol.admin.cluster import Waiting
from holdfast_common.protocol.batches import command_options, internal_request
from holdfast_common.protocol.changes import CreateKey, RevokeKey, RotateKey
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.key_expiry import KeyExpiry
from holdfast_common.protocol.layout import (
    META_REPLICAS_MAX,
    ControllerView,
    GroupLayout,
    Layout,
    NodeLayout,
    Origin,
    PoolLayout,
)
from holdfast_common.protocol.limits import (
    DISPLAY_BYTES_MAX,
    GROUP_POOLS_MAX,
    GROUP_REQUEST_BYTES_MAX,
    KEY_NAME_BYTES_MAX,
    KEY_PREFIX_BYTES_MAX,
    KEYS_MAX,
    KEYS_PER_TENANT_MAX,
    MESSAGE_BYTES_MAX,
    NODES_MAX,
    PLAN_BYTES_MAX,
    POOL_NAME_CHARS_MAX,
    QUOTA_MAX,
    SLOTS,
    TENANT_ID_CHARS_MAX,
    TENANTS_MAX,
    WEIGHT_MAX,
)
from holdfast_common.protocol.messages import GroupRecord, MetaDelta, NodeRecord, PoolRecord, SlotTable
from holdfast_common.protocol.security.api_keys import DIGEST_BYTES, ID_CHARS, SALT_BYTES
from holdfast_common.protocol.tenants import ApiKey, KeyRole, Quotas, Tenant, TenantState
from holdfast_common.protocol.zones import ZONE_PART_CHARS_MAX
from holdfast_common.servers.address_book import VERSION_MAX, Addresses, ReportedAddress
from holdfast_shard.formation import GROUPS_MAX
from holdfast_shard.machine.meta import ADDRESS_BYTES_MAX
from holdfast_shard.machine.meta_state.layout import Added, Arrangement, Committed, Zoned
from holdfast_shard.node.control.voter_plan import FIRST_GROUPS_AT_ONCE
from tests.shard.machine.meta_driver import QUOTAS, Meta, create, new
from tests.support.tenants import TENANTS, meta_of

WIDE = "\U0001f512"
"""A character that takes four bytes in UTF-8."""
LATE_MS = 1 << 62
LONG_ZONE = "/".join(2 * ["z" * ZONE_PART_CHARS_MAX])
NODES = range(10_000, 10_000 + NODES_MAX)
VOTERS = tuple(NODES[: META_REPLICAS_MAX + 1])
FOUNDERS = dict.fromkeys(VOTERS, "i" * 64)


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


def test_largest_layout_fits_in_a_message_with_the_addresses_or_the_view_of_the_controller() -> None:
    late = dict.fromkeys(VOTERS, LATE_MS)
    origin = Origin(FOUNDERS, LATE_MS, LATE_MS, LATE_MS, (LATE_MS, LATE_MS, LATE_MS))
    numbers, name = range(GROUPS_MAX + 1), "p" * POOL_NAME_CHARS_MAX
    groups = tuple(GroupLayout(number, VOTERS, LATE_MS, late, late, VOTERS, origin) for number in numbers)
    pools = tuple(
        PoolLayout(number, name, tuple(numbers[number :: GROUP_POOLS_MAX - 1]), SLOTS, LONG_ZONE, bytes(SLOTS))
        for number in range(1, GROUP_POOLS_MAX)
    )
    nodes = tuple(NodeLayout(node, "i" * 64, "joining", LONG_ZONE) for node in NODES)
    layout = Layout(LATE_MS, len(VOTERS), nodes, groups, LATE_MS, LONG_ZONE, added_pools=pools)
    address = "a" * ADDRESS_BYTES_MAX
    reported = dict.fromkeys(NODES, ReportedAddress(address, VERSION_MAX))
    assert len(encode(Addresses(reported, dict.fromkeys(NODES, address), VERSION_MAX, layout))) < MESSAGE_BYTES_MAX
    # A group can wait for both its voters and its slots.
    waiting = tuple(Waiting(number, "catching_up", "w" * 500) for number in numbers) * 2
    by_group = dict.fromkeys(numbers, NODES[-1])
    view = ControllerView(layout, LATE_MS, 1, tuple(NODES), tuple(NODES), by_group, waiting, False, slots=by_group)
    assert len(encode(view)) < MESSAGE_BYTES_MAX


def test_arrangement_that_changes_every_group_and_node_fits_in_a_group_request() -> None:
    records = (
        *(Zoned(node, LONG_ZONE) for node in NODES),
        *(Added(GROUPS_MAX, FOUNDERS, bytes(SLOTS)) for _ in range(FIRST_GROUPS_AT_ONCE)),
        *(Committed(group, VOTERS, LATE_MS, LATE_MS) for group in range(GROUPS_MAX + 1)),
    )
    request = internal_request(Kind.ARRANGE, [command_options(encode(Arrangement(LATE_MS, records)))])
    assert len(request) < GROUP_REQUEST_BYTES_MAX
