"""Tests how a router validates a batch and adds its tenant and slots."""

from __future__ import annotations

import struct

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_common.protocol.errors import BadMessage, Forbidden, InvalidName, Rejected, TooLarge
from holdfast_common.protocol.frames import Kind, OperationBatch, Options, decode_group_request, encode
from holdfast_common.protocol.limits import OPERATIONS_PER_BATCH_MAX, SLOTS
from holdfast_common.protocol.messages import Msg, SlotTable, WatchRequest
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.security.permissions import kinds_allowed
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.sdk.requests import RequestChecker

CALLER = Principal(1, "key", KeyRole.ADMIN)


def columns(names: list[str], kind: int = int(Kind.ACQUIRE), client: int = 5) -> bytes:
    n = len(names)
    return encode(
        OperationBatch(
            client, 1, bytes([kind]) * n, list(range(1, n + 1)), names, [0] * n, [0] * n, [0] * n, [0] * n, {}
        )
    )


def checker(owner: int = 1) -> RequestChecker:
    return RequestChecker(SlotTable(1, struct.pack("<H", owner) * SLOTS))


def test_checker_adds_the_tenant_and_slots_to_a_batch_and_changes_nothing_else() -> None:
    names = ["a", "", "{tag}x", "{tag}y", "ü/ß", "{}z"]
    section = columns(names)
    body, shape = checker().check_batch(msgspec.structs.replace(CALLER, tenant=3), Msg.OPS, section)
    assert shape.client == 5
    (stamped,) = decode_group_request(b"\x91" + body)
    assert stamped.tenant == 3
    assert encode(stamped.batch) == section
    slots = struct.unpack(f"<{len(names)}H", stamped.slots)
    assert list(slots) == [slot_of(3, name) if name else 0xFFFF for name in names]
    assert slots[2] == slots[3]


def test_batch_with_a_name_of_another_group_is_passed_on() -> None:
    groups = [1] * SLOTS
    groups[slot_of(1, "theirs")] = 2
    table = RequestChecker(SlotTable(1, struct.pack(f"<{SLOTS}H", *groups)))
    assert table.check_batch(CALLER, Msg.OPS, columns(["mine", "theirs"]))[1].names == ["mine", "theirs"]


def test_empty_and_oversized_batches_are_rejected() -> None:
    checker().check_batch(CALLER, Msg.OPS, columns(["a"] * OPERATIONS_PER_BATCH_MAX))
    with pytest.raises(TooLarge):
        checker().check_batch(CALLER, Msg.OPS, columns(["a"] * (OPERATIONS_PER_BATCH_MAX + 1)))
    with pytest.raises(TooLarge):
        checker().check_batch(CALLER, Msg.OPS, columns([]))


@pytest.mark.parametrize("kind", [Kind.ALLOT, Kind.ANNOUNCE, Kind.GET, 0, 200])
def test_internal_and_unknown_operation_kinds_are_rejected(kind: int) -> None:
    with pytest.raises(BadMessage, match="kind"):
        checker().check_batch(CALLER, Msg.OPS, columns(["a"], kind))


def test_write_in_read_batch_is_rejected() -> None:
    with pytest.raises(BadMessage, match="kind"):
        checker().check_batch(CALLER, Msg.READ, columns(["a"], Kind.RELEASE))
    checker().check_batch(CALLER, Msg.READ, columns(["a"], Kind.GET))


def test_columns_of_different_length_are_refused() -> None:
    with pytest.raises(BadMessage, match="length"):
        checker().check_batch(
            CALLER, Msg.OPS, encode(OperationBatch(1, 1, b"\x03\x03", [1], ["a"], [], [], [], [], {}))
        )


@given(st.binary(max_size=300))
def test_arbitrary_bytes_raise_only_typed_errors(data: bytes) -> None:
    try:
        checker().check_batch(CALLER, Msg.OPS, data)
    except (BadMessage, TooLarge):
        pass


WRITES = {Kind.REGISTER, Kind.OPEN, Kind.ACQUIRE, Kind.RELEASE, Kind.KEEPALIVE, Kind.CANCEL, Kind.FORCE, Kind.END}
READS = {Kind.GET, Kind.CHECK, Kind.LIST, Kind.HOLDS, Kind.TICKETS, Kind.SESSIONS}


def refused(principal: Principal, kind: Kind, name: str = "orders/1", options: Options | None = None) -> bool:
    """Return whether a batch is forbidden because of its second operation, with and without precomputed permissions."""
    section = OperationBatch(
        5, 1, bytes([kind, kind]), [1, 2], ["orders/0", name], [0] * 2, [0] * 2, [0] * 2, [0] * 2,
        {} if options is None else {1: options},
    )  # fmt: skip
    forbidden = []
    for allowed in (b"", kinds_allowed(principal)):
        try:
            message = Msg.OPS if kind in WRITES else Msg.READ
            checker().check_batch(principal, message, encode(section), allowed=allowed)
            forbidden.append(False)
        except Forbidden:
            forbidden.append(True)
    assert forbidden[0] == forbidden[1]
    return forbidden[0]


def test_each_role_is_allowed_exactly_its_operations() -> None:
    may = {
        KeyRole.READ: {Kind.GET, Kind.CHECK, Kind.LIST, Kind.SESSIONS},
        KeyRole.LOCKS: (WRITES | READS) - {Kind.FORCE},
        KeyRole.ADMIN: WRITES | READS,
    }
    for role, kinds in may.items():
        assert {kind for kind in WRITES | READS if not refused(Principal(1, "key", role), kind)} == kinds


def test_only_an_admin_may_end_the_session_of_another_client_or_steal_without_waiting() -> None:
    another, now = Options(session=bytes(16)), Options(now=True)
    for role in (KeyRole.LOCKS, KeyRole.ADMIN):
        principal = Principal(1, "key", role)
        allowed = role == KeyRole.ADMIN
        assert refused(principal, Kind.END, "", another) != allowed
        assert refused(principal, Kind.ACQUIRE, options=now) != allowed
        assert not refused(principal, Kind.ACQUIRE, options=Options(steal=True))
        assert not refused(principal, Kind.OPEN, "", another)
        assert not refused(principal, Kind.END, "")


def test_prefix_of_an_api_key_restricts_lock_names_and_listings() -> None:
    narrow = Principal(1, "key", KeyRole.ADMIN, "orders/")
    for kind in (Kind.ACQUIRE, Kind.RELEASE, Kind.FORCE, Kind.GET, Kind.CHECK, Kind.LIST, Kind.KEEPALIVE):
        assert refused(narrow, kind, "order/1")
        assert refused(narrow, kind, "x")
        assert not refused(narrow, kind, "orders/")
    assert refused(narrow, Kind.LIST, "")
    assert refused(narrow, Kind.SESSIONS, "")
    assert refused(narrow, Kind.END, "", Options(session=bytes(16)))
    assert refused(narrow, Kind.HOLDS, "", Options(session=bytes(16)))
    assert not refused(narrow, Kind.HOLDS, "")
    assert not refused(narrow, Kind.END, "")
    assert not refused(narrow, Kind.HOLDS, "")


def test_operator_may_not_use_lock_operations() -> None:
    for kind in WRITES | READS:
        assert refused(Principal(0, "key", KeyRole.ADMIN), kind)


def test_watch_is_checked_for_valid_name_and_permission_but_not_for_its_group() -> None:
    groups = [1] * SLOTS
    groups[slot_of(1, "theirs")] = 2
    table = RequestChecker(SlotTable(1, struct.pack(f"<{SLOTS}H", *groups)))
    narrow, operator = Principal(1, "key", KeyRole.READ, "orders/"), Principal(0, "key", KeyRole.ADMIN)

    def code(principal: Principal, name: str, prefix: bool = False) -> type[Exception] | None:
        try:
            table.check_watch(principal, encode(WatchRequest(name, prefix)))
        except Rejected as error:
            return type(error)
        return None

    assert [code(CALLER, name) for name in ("mine", "theirs", "", "\n")] == [None, None, InvalidName, InvalidName]
    assert [code(CALLER, name, True) for name in ("theirs", "", "\n")] == [None, None, InvalidName]
    assert [code(narrow, name, True) for name in ("orders/", "orders", "")] == [None, Forbidden, Forbidden]
    assert [code(narrow, name) for name in ("orders/1", "mine")] == [None, Forbidden]
    assert code(operator, "mine") == Forbidden
    with pytest.raises(BadMessage):
        table.check_watch(CALLER, b"\xc1")
