"""The division of each tenant's quotas among the groups. Shares follow demand, and their sum never exceeds the total.

A group may use its old share until it learns of a lower one. The old share therefore stays reserved until the group
reports its usage under the new version. This keeps the groups within the total even if messages are lost, duplicated or
reordered (``docs/internals/quotas.md``). This module is part of the meta machine and is deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import groupby, islice, repeat
from operator import attrgetter
from typing import NamedTuple

import msgspec

from holdfast_common.protocol.frames import DELETED_VERSION, QuotaShare, decoder
from holdfast_common.protocol.tenants import DEFAULT_POOL, Quotas

from ..failures import attribute
from .share_rules import (
    EMPTY_SHARE,
    GENESIS_VERSION,
    HELD,
    SESSIONS,
    ZERO_AMOUNTS,
    Amounts,
    EmptyGroups,
    Outcome,
    Share,
    Shares,
    after_new_quotas,
    after_report,
    even_shares,
    exceeds_held_total,
    make_share,
)

BACKLOG_STRIDE = 4
"""One in this many of a group's unconfirmed shares is a deletion or from its backlog, so that no kind can starve."""
_VERSIONS_PER_MOVE = 2**28


# Stored by position. Any change to the fields needs a new level.
class Usage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A group's report about one tenant: the version of its quota share, the amounts in use, and the amounts rejected
    within the last second."""

    tenant: int
    version: int
    used: Amounts
    wanted: Amounts


# Stored by position. Any change to the fields needs a new level.
class Report(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    group: int
    uses: list[Usage]


# Stored by position. Any change to the fields needs a new level.
class ShareRow(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One quota share, as stored in a snapshot of the meta group. Version ``DELETED_VERSION`` means that the group has
    yet to confirm the tenant's deletion."""

    tenant: int
    group: int
    version: int
    reported: int
    target: Amounts
    reserved: Amounts
    used: Amounts
    wanted: Amounts


decode_report = decoder(Report)
decode_share_rows = decoder(list[ShareRow])


class PoolMembership(NamedTuple):
    """The pool of each group and of each tenant. Those that are not listed belong to the default pool."""

    groups: Mapping[int, int] = {}
    tenants: Mapping[int, int] = {}


ONE_POOL = PoolMembership()


class _Tenant(NamedTuple):
    pool: int
    quotas: Quotas
    shares: Shares
    seen_changes: int
    """The number of the pool's ``role_changes`` that ``shares`` include."""


class _Pool:
    def __init__(self) -> None:
        self.groups: list[_Group] = []
        self.tenant_bits = 0
        """A bit for the number of each tenant."""
        self.empty = EmptyGroups()
        self.role_changes: list[tuple[int, bool]] = []
        """The position of each group that has begun to await slots or has been drained, and whether it was drained.
        A tenant's shares follow when they are next used, so that one log entry need not visit all tenants."""


class _Group:
    """A group's place in its pool, and the tenants whose latest share it has not confirmed. Each of those is in one of
    ``recent``, ``backlog_bits`` and ``deletion_bits``."""

    def __init__(self, number: int, pool: int, position: int) -> None:
        self.number, self.pool, self.position = number, pool, position
        self.recent: dict[int, None] = {}
        """The tenants whose shares have changed one by one, oldest first."""
        self.backlog_bits = 0
        """A bit for each tenant whose share has not changed since the group's role did, or since the last restore."""
        self.deletion_bits = 0
        """A bit for each deleted tenant. Nothing else is kept about these tenants."""

    def discard(self, tenant: int) -> None:
        self.backlog_bits &= ~(1 << tenant)
        self.recent.pop(tenant, None)
        if not self.recent:
            self.recent.clear()  # Only this frees the table.

    def unconfirmed_tenants(self) -> Iterator[int]:
        recent = iter(self.recent)
        for tenant in _set_bits(self.backlog_bits | self.deletion_bits):
            yield from islice(recent, BACKLOG_STRIDE - 1)
            yield tenant
        yield from recent


class QuotaShares:
    """The quota shares of all tenants. A tenant has shares only in the groups of its pool."""

    def __init__(
        self,
        groups: Iterable[int],
        tenants: Mapping[int, Quotas],
        next_number: int = 1,
        pools: PoolMembership = ONE_POOL,
    ) -> None:
        """Start with even shares for ``tenants``, as in each group's genesis. Tenant numbers below ``next_number`` are
        already used."""
        self._next_tenant_number = next_number
        self._tenants: dict[int, _Tenant] = {}
        self._pools: dict[int, _Pool] = {DEFAULT_POOL: _Pool()}
        self._groups: dict[int, _Group] = {}
        self._changed_groups: set[int] = set()
        self.groups_awaiting_slots: set[int] = set()
        """The groups that await their first slot. They get shares before they have any demand."""
        self.drained_groups: set[int] = set()
        """The groups that have given up all their slots. They still need a share of the sessions."""
        self.add_groups({group: pools.groups.get(group, DEFAULT_POOL) for group in groups})
        for _ in self.add_first_shares(tenants, pools):
            pass

    def add_first_shares(self, tenants: Mapping[int, Quotas], pools: PoolMembership) -> Iterator[None]:
        """Give the tenants even shares that count as confirmed, and yield after each tenant."""
        for tenant, quotas in tenants.items():
            self._add_tenant(tenant, quotas, pools.tenants.get(tenant, DEFAULT_POOL), GENESIS_VERSION)
            yield

    @property
    def groups(self) -> tuple[int, ...]:
        return tuple(self._groups)

    def pool_size(self, group: int) -> int:
        """Return the number of groups in this group's pool."""
        return len(self._pools[self._groups[group].pool].groups)

    # Updates and queries.

    def set_quotas(self, tenant: int, quotas: Quotas, pool: int = DEFAULT_POOL, level: int = 1) -> None:
        """Add a tenant to a pool or change its quotas. Lowering a quota does not revoke anything that is in use."""
        if tenant not in self._tenants:
            self._add_tenant(tenant, quotas, pool, confirmed_version=0)
            self._announce(tenant, self._pools[pool].groups)
        elif (state := self._tenant(tenant)).quotas != quotas:
            outcome = after_new_quotas(
                state.shares,
                _totals(state.quotas),
                _totals(quotas),
                self._pools[state.pool].empty,
                level,
                limits_changed=_per_request_limits(state.quotas) != _per_request_limits(quotas),
            )
            self._store(tenant, state._replace(quotas=quotas), outcome)

    def _add_tenant(self, tenant: int, quotas: Quotas, pool_number: int, confirmed_version: int) -> None:
        pool = self._pools[pool_number]
        pool.tenant_bits |= 1 << tenant
        shares = even_shares(_totals(quotas), len(pool.groups), pool.empty.drained, confirmed_version)
        self._tenants[tenant] = _Tenant(pool_number, quotas, shares, len(pool.role_changes))
        self._next_tenant_number = max(self._next_tenant_number, tenant + 1)

    def _tenant(self, tenant: int) -> _Tenant:
        state = self._tenants[tenant]
        state = self._tenants[tenant] = _caught_up(state, self._pools[state.pool].role_changes)
        return state

    def _position(self, tenant: int, group: int) -> int | None:
        """Return the index of the tenant's share in this group, or None if it has none there."""
        state, place = self._tenants.get(tenant), self._groups.get(group)
        return place.position if state is not None and place is not None and place.pool == state.pool else None

    def _share(self, tenant: int, group: int) -> Share | None:
        position = self._position(tenant, group)
        return None if position is None else self._tenant(tenant).shares[position]

    def _store(self, tenant: int, state: _Tenant, outcome: Outcome) -> None:
        self._tenants[tenant] = _Tenant(state.pool, state.quotas, outcome.shares, state.seen_changes)
        self._announce(tenant, map(self._pools[state.pool].groups.__getitem__, outcome.changed))

    def _announce(self, tenant: int, groups: Iterable[_Group]) -> None:
        """Note that the tenant's shares in these groups have new versions."""
        other_bits = ~(1 << tenant)
        for group in groups:
            group.backlog_bits &= other_bits
            group.recent[tenant] = None
            self._changed_groups.add(group.number)

    def remove(self, tenant: int) -> None:
        """Remove a deleted tenant, whose number is never reused. Each group is notified and drops the tenant once none
        of the tenant's rows remain."""
        state = self._tenants.pop(tenant, None)
        if state is not None:
            pool = self._pools[state.pool]
            pool.tenant_bits &= ~(1 << tenant)
            for group in pool.groups:
                group.discard(tenant)
                group.deletion_bits |= 1 << tenant
                self._changed_groups.add(group.number)

    def report(self, report: Report, level: int = 1) -> None:
        """Apply a group's usage report by the rules of ``level``. Reports may be late, duplicated or lost."""
        group = self._groups.get(report.group)
        if group is None:
            return
        self._changed_groups.add(group.number)
        empty = self._pools[group.pool].empty
        for usage in report.uses:
            share = self._share(usage.tenant, group.number)
            if share is None:
                self._track_deletion(group, usage)
            elif usage.version <= share.version:
                if usage.version == share.version:
                    group.discard(usage.tenant)
                state = self._tenants[usage.tenant]
                totals = _totals(state.quotas)
                try:
                    outcome = after_report(
                        state.shares, group.position, usage.version, usage.used, usage.wanted, totals, empty, level
                    )
                    self._store(usage.tenant, state, outcome)
                except Exception as error:
                    attribute(error, usage.tenant)
                    raise

    def _track_deletion(self, group: _Group, usage: Usage) -> None:
        """Track whether a group knows that a tenant is deleted.

        A group that reports the tenant as live is notified again, because a delayed message may have recreated the
        tenant's row.
        """
        if not self._is_deleted(group.number, usage.tenant):
            return
        if usage.version == DELETED_VERSION:
            group.deletion_bits &= ~(1 << usage.tenant)
        else:
            group.deletion_bits |= 1 << usage.tenant

    def _is_deleted(self, group: int, tenant: int) -> bool:
        return group in self._groups and tenant not in self._tenants and 0 < tenant < self._next_tenant_number

    def take_changed_groups(self) -> set[int]:
        """Return the groups whose unconfirmed shares may have changed since the last call. This is not replicated."""
        groups, self._changed_groups = self._changed_groups, set()
        return groups

    def unconfirmed_shares(self, group: int) -> Iterator[QuotaShare]:
        """Yield the quota shares that the group has not confirmed yet, in the order in which they should be sent."""
        if group not in self._groups:
            return
        for tenant in self._groups[group].unconfirmed_tenants():
            if tenant in self._tenants:
                yield self.quota_share(tenant, group)
            else:
                yield QuotaShare(tenant, DELETED_VERSION, *ZERO_AMOUNTS, waiters_per_lock=0, ttl_ms=0, metadata_bytes=0)

    def quota_share(self, tenant: int, group: int) -> QuotaShare:
        """Return the tenant's latest share in a group. Raise ``KeyError`` if the group is not in the tenant's pool."""
        share = self._share(tenant, group)
        if share is None:
            raise KeyError((tenant, group))
        quotas = self._tenants[tenant].quotas
        held, waiters, sessions = share.target
        return QuotaShare(
            tenant=tenant,
            version=share.version,
            held=held,
            waiters=waiters,
            sessions=sessions,
            waiters_per_lock=quotas.waiters_per_lock,
            ttl_ms=quotas.ttl_ms,
            metadata_bytes=quotas.metadata_bytes,
        )

    def allows_handovers(self, tenant: int) -> bool:
        """Return whether the tenant's locks may pass to waiters beyond a share. They may while its total is kept."""
        state = self._tenants.get(tenant)
        return state is not None and not exceeds_held_total(state.shares, _totals(state.quotas))

    def would_change(self, group: int, usage: Usage) -> bool:
        """Return whether reporting this usage would change the state."""
        share = self._share(usage.tenant, group)
        if share is None:
            return self._is_deleted(group, usage.tenant) and (usage.version == DELETED_VERSION) == bool(
                self._groups[group].deletion_bits >> usage.tenant & 1
            )
        if usage.version > share.version:
            return False
        is_same_usage = (share.used, share.unmet_demand) == (usage.used, usage.wanted)
        return not is_same_usage or share.confirmed_version < usage.version == share.version

    # Groups that gain and lose slots.

    def add_groups(self, pools: Mapping[int, int]) -> None:
        """Take note of new groups, given the pool of each group. :meth:`set_empty_groups` creates their shares."""
        for number in sorted(pools.keys() - self._groups.keys()):
            pool = self._pools.setdefault(pools[number], _Pool())
            group = self._groups[number] = _Group(number, pools[number], len(pool.groups))
            pool.groups.append(group)

    def set_empty_groups(self, filling: set[int], drained: set[int]) -> None:
        """Take note of the groups without slots. Unknown ones are added to the default pool.

        A group whose role has changed gets a new version of each share. Its confirmation starts the redistribution, so
        that work is spread over many log entries.
        """
        changed = (filling - self.groups_awaiting_slots) | (drained - self.drained_groups)
        self.add_groups(dict.fromkeys(changed, DEFAULT_POOL))
        self.restore_empty_groups(filling, drained)
        for number in sorted(changed):
            group = self._groups[number]
            pool = self._pools[group.pool]
            pool.role_changes.append((group.position, number in drained))
            group.recent, group.backlog_bits = {}, pool.tenant_bits
        self._changed_groups |= changed

    def restore_empty_groups(self, filling: set[int], drained: set[int]) -> None:
        """Take note of the groups without slots, for which the shares already account."""
        self.groups_awaiting_slots, self.drained_groups = filling, drained
        for pool in self._pools.values():
            pool.empty = EmptyGroups(
                frozenset(group.position for group in pool.groups if group.number in filling),
                frozenset(group.position for group in pool.groups if group.number in drained),
            )

    def has_initial_shares(self, group: int) -> bool:
        """Return whether a group that awaits its first slot has confirmed the shares that it got for that role.

        Later versions and later tenants do not count, so no tenant can make the group wait for more than one message.
        """
        return not self._groups[group].backlog_bits

    def knows_all_deletions(self, group: int) -> bool:
        """Return whether the group has confirmed the deletion of every tenant that it may have served."""
        return not self._groups[group].deletion_bits

    def transfer_moved_quota(self, move: int, source: int, target: int, held: Mapping[int, int]) -> None:
        """Move the shares of marks and keys that have moved. The two groups have already shifted theirs.

        Both get new versions: a delayed ALLOT may have undone the target's shift, and the source ignores all versions
        below :func:`version_after_move`.
        """
        groups = self._groups[source], self._groups[target]
        for tenant in sorted(held):
            from_share = self._share(tenant, source)
            if from_share is None:
                continue
            state, amount = self._tenants[tenant], min(held[tenant], from_share.reserved[HELD])
            shares = list(state.shares)
            for group, shift in zip(groups, (_take_held, _add_held), strict=True):
                share = shares[group.position]
                shares[group.position] = share.successor(
                    shift(share.target, amount), shift(share.reserved, amount), version_after_move(move)
                )
            self._store(tenant, state, Outcome(tuple(shares), tuple(group.position for group in groups)))

    # Snapshots.

    def export(self) -> list[ShareRow]:
        return list(self.rows()[1])

    def rows(self) -> tuple[int, Iterator[ShareRow]]:
        """Return the number of snapshot rows, and the rows. They are built lazily, but show the state at this call."""
        pools = {
            number: ([group.number for group in pool.groups], pool.role_changes.copy())
            for number, pool in self._pools.items()
        }
        deletions = {number: group.deletion_bits for number, group in self._groups.items() if group.deletion_bits}
        count = sum(pool.tenant_bits.bit_count() * len(pool.groups) for pool in self._pools.values())
        count += sum(bits.bit_count() for bits in deletions.values())
        return count, _build_rows(self._tenants.copy(), pools, deletions)

    @classmethod
    def from_rows(
        cls,
        groups: Iterable[int],
        tenants: Mapping[int, Quotas],
        next_number: int,
        rows: Iterable[ShareRow],
        pools: PoolMembership = ONE_POOL,
    ) -> QuotaShares:
        """Rebuild the shares from snapshot rows. Raise ``ValueError`` if the rows do not match the tenants and
        groups."""
        state = cls(groups, tenants, next_number, pools)
        for _ in state.load(sorted(rows, key=attrgetter("tenant"))):
            pass
        return state

    def load(self, rows: Iterable[ShareRow]) -> Iterator[None]:
        """Replace the first shares with snapshot rows, and yield after each tenant, whose rows must be adjacent."""
        missing = {tenant for tenant, state in self._tenants.items() if state.shares}
        known: dict[Shares, Shares] = {}
        for tenant, of_tenant in groupby(rows, key=attrgetter("tenant")):
            if tenant in missing:
                missing.remove(tenant)
                shares = self._load_shares(tenant, sorted(of_tenant, key=attrgetter("group")))
                self._tenants[tenant] = self._tenants[tenant]._replace(shares=known.setdefault(shares, shares))
            else:
                for row in of_tenant:
                    if row.version != DELETED_VERSION or not self._is_deleted(row.group, tenant):
                        raise ValueError(f"a share of tenant {tenant} in group {row.group} is invalid or appears twice")
                    self._groups[row.group].deletion_bits |= 1 << tenant
            yield
        if missing:
            raise ValueError(f"the snapshot has no quota shares for tenant {min(missing)}")

    def dismantle(self) -> Iterator[None]:
        """Free the shares, and yield after each tenant. This makes the object unusable."""
        while self._tenants:
            self._tenants.popitem()
            yield

    def _load_shares(self, tenant: int, rows: list[ShareRow]) -> Shares:
        groups = self._pools[self._tenants[tenant].pool].groups
        if [row.group for row in rows] != [group.number for group in groups]:
            raise ValueError(f"tenant {tenant} must have one quota share in each group of its pool, and no other")
        for row, group in zip(rows, groups, strict=True):
            if row.reported < row.version:
                group.backlog_bits |= 1 << tenant
        return tuple(
            make_share(row.version, row.reported, row.target, row.reserved, row.used, row.wanted) for row in rows
        )


def _caught_up(tenant: _Tenant, role_changes: Sequence[tuple[int, bool]]) -> _Tenant:
    """Return the tenant with a new version of its share in each group whose role has changed since it was stored."""
    if tenant.seen_changes == len(role_changes):
        return tenant
    shares = list(tenant.shares)
    for position, is_drained in role_changes[tenant.seen_changes :]:
        if position == len(shares):
            shares.append(EMPTY_SHARE)
        else:
            share = shares[position]
            target = (0, 0, share.target[SESSIONS]) if is_drained else share.target
            shares[position] = share.successor(target, share.reserved)
    return _Tenant(tenant.pool, tenant.quotas, tuple(shares), len(role_changes))


def _build_rows(
    tenants: dict[int, _Tenant], pools: dict[int, tuple[list[int], list[tuple[int, bool]]]], deletions: dict[int, int]
) -> Iterator[ShareRow]:
    for tenant in sorted(tenants):
        groups, role_changes = pools[tenants[tenant].pool]
        for group, share in zip(groups, _caught_up(tenants[tenant], role_changes).shares, strict=True):
            yield ShareRow(tenant, group, *msgspec.structs.astuple(share))
    for tenant, group in merge(*(zip(_set_bits(bits), repeat(group)) for group, bits in deletions.items())):
        yield ShareRow(tenant, group, DELETED_VERSION, 0, ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS)


def _set_bits(bits: int) -> Iterator[int]:
    """Yield the positions of the bits that are set, in ascending order."""
    while bits:
        lowest = bits & -bits
        yield lowest.bit_length() - 1
        bits ^= lowest


def _take_held(amounts: Amounts, amount: int) -> Amounts:
    held, waiters, sessions = amounts
    return (max(held - amount, 0), waiters, sessions)


def _add_held(amounts: Amounts, amount: int) -> Amounts:
    held, waiters, sessions = amounts
    return (held + amount, waiters, sessions)


def version_after_move(move: int) -> int:
    """Return the lowest version of a share that accounts for the rows of this slot move.

    The source of the move takes the version just below it. It therefore ignores older shares, which still include the
    quota of its exported rows. The meta group in turn ignores its reports, and does not take that quota for unused.
    """
    return min(move, DELETED_VERSION // _VERSIONS_PER_MOVE - 1) * _VERSIONS_PER_MOVE


def first_shares(tenant: int, quotas: Quotas, groups: Iterable[int]) -> dict[int, QuotaShare]:
    """Return each group's initial share, which is an even split. These shares go into the groups' genesis."""
    split = QuotaShares(groups, {tenant: quotas})
    return {group: split.quota_share(tenant, group) for group in split.groups}


def _totals(quotas: Quotas) -> Amounts:
    return (quotas.held, quotas.waiters, quotas.sessions)


def _per_request_limits(quotas: Quotas) -> Amounts:
    """Return the limits that are the same in every group."""
    return (quotas.waiters_per_lock, quotas.ttl_ms, quotas.metadata_bytes)
