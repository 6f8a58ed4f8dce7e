"""Tests the router's copy of the meta group's state: authentication, revocation of keys, and freshness."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest

from holdfast_common.protocol.errors import Forbidden, HoldfastError, Unauthenticated, Unavailable
from holdfast_common.protocol.messages import MetaDelta, MetaRecord, delta_between
from holdfast_common.protocol.security.api_keys import is_secret_of
from holdfast_common.protocol.tenants import ApiKey, KeyRole, Principal, Tenant
from holdfast_router.meta import directory as directory_module
from holdfast_router.meta.directory import META_SILENCE_S, Directory, InvalidKeys
from tests.router.heartbeats import heartbeat
from tests.support.tenants import OPERATOR_KEY, TENANT_KEY, TENANTS, key_of, key_text, meta_of, tenant_of


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def directory(clock: Clock) -> Directory:
    directory = Directory(clock)
    directory.apply_record(meta_of())
    directory.on_beat(heartbeat(routers=3))
    return directory


def test_key_authenticates_with_its_tenant_role_and_prefix(directory: Directory) -> None:
    assert directory.authenticate(TENANT_KEY) == Principal(1, "tenantaaaaaa", KeyRole.ADMIN, "")
    assert directory.authenticate(OPERATOR_KEY).tenant == 0
    narrow = key_of(key_text("narrow"), KeyRole.READ, "orders/")
    directory.apply_record(meta_of(tenant_of(5, narrow), version=2))
    assert directory.authenticate(key_text("narrow")) == Principal(5, "narrowaaaaaa", KeyRole.READ, "orders/")


def test_directory_without_keys_raises_unavailable_instead_of_unauthenticated(clock: Clock) -> None:
    """A client would give up after Unauthenticated, although another router, or this one later, could serve it."""
    with pytest.raises(Unavailable, match="has not reached the meta group"):
        Directory(clock).authenticate(TENANT_KEY, "10.0.0.1")


@pytest.mark.parametrize(
    "text",
    [
        *("", "hf_", "hf__", "tenant", TENANT_KEY[:-1], TENANT_KEY + "s", TENANT_KEY.upper(), " " + TENANT_KEY),
        *(key_text("tenant", "x"), key_text("stranger"), key_text("tenant", "ü"), key_text("tenant", "\ud800")),
    ],
)
def test_invalid_key_is_rejected_after_exactly_one_secret_comparison(
    directory: Directory, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    compared = []

    def compare(key: ApiKey, secret: str) -> bool:
        compared.append(secret)
        return is_secret_of(key, secret)

    monkeypatch.setattr(directory_module, "is_secret_of", compare)
    with pytest.raises(Unauthenticated):
        directory.authenticate(text)
    assert len(compared) == 1


def test_unknown_key_is_rejected_even_if_dummy_secret_matches(
    directory: Directory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory_module, "is_secret_of", lambda key, secret: True)
    with pytest.raises(Unauthenticated):
        directory.authenticate(key_text("stranger"))


def test_key_of_suspended_tenant_is_forbidden(directory: Directory) -> None:
    directory.apply_record(meta_of(tenant_of(1, key_of(TENANT_KEY), state="suspended"), version=2))
    with pytest.raises(Forbidden, match="suspended"):
        directory.authenticate(TENANT_KEY)
    with pytest.raises(Unauthenticated):
        directory.authenticate(key_text("tenant", "x"))


def test_directory_is_fresh_only_while_leader_heartbeats_arrive(directory: Directory, clock: Clock) -> None:
    assert directory.routers == 3
    clock.now = META_SILENCE_S - 0.001
    directory.check_fresh()
    clock.now = META_SILENCE_S
    with pytest.raises(Unavailable):
        directory.check_fresh()
    directory.apply_record(meta_of(version=2))
    assert not directory.is_fresh, "a record may come from a follower that is cut off"
    directory.on_beat(heartbeat(3))
    assert not directory.is_fresh, "the directory has missed a change"
    directory.on_beat(heartbeat(2))
    directory.check_fresh()


def test_directory_is_stale_until_a_heartbeat_matches_its_version(clock: Clock) -> None:
    directory = Directory(clock)
    directory.on_beat(heartbeat(0))
    assert not directory.is_fresh
    directory.apply_record(meta_of())
    assert not directory.is_fresh


def test_record_serves_tenants_only_after_a_replica_has_confirmed_it(clock: Clock) -> None:
    directory = Directory(clock)
    directory.apply_record(meta_of())
    directory.apply_delta(MetaDelta(2, 2, confirmed=True))
    with pytest.raises(Unavailable, match="not reached"):
        directory.authenticate(TENANT_KEY)
    assert directory.authenticate(OPERATOR_KEY).tenant == 0
    directory.apply_delta(MetaDelta(1, 1, confirmed=True))
    assert directory.authenticate(TENANT_KEY).tenant == 1
    assert not directory.is_fresh


def test_directory_without_any_replica_tells_revoked_keys_from_keys_that_may_be_new(
    directory: Directory, clock: Clock
) -> None:
    directory.apply_record(meta_of(tenant_of(1, key_of(key_text("kept")), version=2), version=2))
    clock.now = META_SILENCE_S
    assert directory.authenticate(key_text("kept")).tenant == 1
    with pytest.raises(Unauthenticated):
        directory.authenticate(TENANT_KEY)
    with pytest.raises(Unavailable, match="cannot verify"):
        directory.authenticate(key_text("new"))
    directory.apply_delta(MetaDelta(2, 2, confirmed=True))
    with pytest.raises(Unauthenticated):
        directory.authenticate(key_text("new"))


def known(directory: Directory) -> MetaRecord:
    """Return the directory's complete state as a record, after checking that its indexes are consistent."""
    assert directory.record is not None
    tenants = sorted(directory.tenants.values(), key=lambda tenant: tenant.number)
    assert {tenant.id: tenant for tenant in tenants} == directory._by_id
    assert {key.id: (tenant, key) for tenant in tenants for key in tenant.keys} == directory._keys
    return msgspec.structs.replace(directory.record, tenants=tuple(tenants))


def test_overlapping_deltas_converge_to_meta_group_state(clock: Clock) -> None:
    a, b, c = (key_of(key_text(letter)) for letter in "abc")
    records = [
        meta_of(tenant_of(1, a), tenant_of(2, b)),
        meta_of(tenant_of(1, a, c, version=2), tenant_of(2, b), version=2),
        meta_of(tenant_of(1, a, c, version=2), version=3),
        meta_of(tenant_of(1, a, c, version=2), tenant_of(3, version=4), version=4),
    ]
    for first in range(4):
        directory = Directory(clock)
        directory.apply_record(records[first])
        for base in range(4):
            for to in range(base + 1, 4):
                before = known(directory)
                moved = directory.apply_delta(delta_between(records[base], records[to]))
                assert moved == (base + 1 <= before.version < to + 1)
                assert known(directory) == (records[to] if moved else before)


def test_delta_contains_only_changed_tenants() -> None:
    old, new = meta_of(), meta_of(*meta_of().tenants, tenant_of(2, version=2), version=2)
    assert delta_between(old, new) == MetaDelta(1, 2, (tenant_of(2, version=2),))


def test_applying_delta_does_not_scan_other_tenants(directory: Directory) -> None:
    """The cost of a change must not depend on the number of tenants."""

    class Untouched(dict[int, Tenant]):
        def __iter__(self) -> Iterator[int]:
            raise AssertionError("all tenants were scanned")

        values = items = keys = __iter__  # type: ignore[assignment]

    old = meta_of(*TENANTS, *(tenant_of(number, key_of(key_text(f"many{number}"))) for number in range(2, 8)))
    directory.apply_record(msgspec.structs.replace(old, version=2))
    directory.tenants = Untouched(directory.tenants)
    changed = tenant_of(5, key_of(key_text("another")), version=3, name="renamed")
    assert directory.apply_delta(MetaDelta(2, 3, (changed,), (7,)))
    assert directory.find_tenant("renamed") is directory.tenants.get(5) is changed
    assert directory.find_tenant("tenant5") is directory.find_tenant("tenant7") is directory.tenants.get(7) is None
    assert directory.authenticate(key_text("another")).tenant == 5
    for ended in ("many5", "many7"):
        with pytest.raises(Unauthenticated):
            directory.authenticate(key_text(ended))
    assert directory.authenticate(key_text("many6")).tenant == 6


def test_listener_is_notified_once_of_each_invalidated_key(directory: Directory) -> None:
    told: list[dict[str, HoldfastError]] = []

    def listener(gone: InvalidKeys) -> None:
        told.append(dict(gone))

    directory.on_keys_invalid(listener)
    one, two = key_of(key_text("one")), key_of(key_text("two"))
    directory.apply_record(meta_of(tenant_of(1, one, two), version=2))
    assert [set(gone) for gone in told] == [{"operatoraaaa", "tenantaaaaaa"}]
    directory.apply_record(meta_of(tenant_of(1, two, version=3), version=3))
    assert set(told[-1]) == {"oneaaaaaaaaa"}
    assert isinstance(told[-1]["oneaaaaaaaaa"], Unauthenticated)
    directory.apply_record(meta_of(tenant_of(1, two, version=4, state="suspended"), version=4))
    assert isinstance(told[-1]["twoaaaaaaaaa"], Forbidden)
    directory.apply_record(meta_of(tenant_of(1, two, version=5), version=5))
    assert len(told) == 3


def test_tenants_after_a_cursor_are_in_order_and_follow_changes(directory: Directory) -> None:
    for version, numbers in enumerate(([7, 5, 6], [8, 5, 7]), start=2):
        tenants = [tenant_of(number, key_of(key_text(f"key{'abcd'[number - 5]}"))) for number in numbers]
        directory.apply_record(meta_of(*tenants, version=version))
        ids = sorted(tenant.id for tenant in directory.tenants.values())
        assert [tenant.id for tenant in directory.tenants_after("")] == ids
        assert [tenant.id for tenant in directory.tenants_after(ids[1])] == ids[2:]
