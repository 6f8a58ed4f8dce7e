"""The division of each tenant's quotas among the groups. Shares follow demand, and their sum never exceeds the total.

A group may use its old share until it learns of a lower one. The old share therefore stays reserved until the group
reports its usage under the new version. This keeps the groups within the total even if messages are lost, duplicated or
reordered (``docs/internals/quotas.md``). This module is part of the meta machine and is deterministic.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec

from holdfast.protocol.frames import DELETED_VERSION, QuotaShare, decoder
from holdfast.protocol.levels import HARDENED_LEVEL
from holdfast.protocol.tenants import DEFAULT_POOL, Quotas

GENESIS_VERSION = 1
RESOURCES = 3
"""The number of resources that are divided: held locks, waiters and sessions, in that order."""
_HELD, _SESSIONS = 0, 2
FLOOR_MAX = 1024
"""The most quota that is kept for a group that does not use it. This is enough for the largest lock set."""
_EXAMINED_MAX = 50
"""The most unconfirmed shares of each group that :meth:`QuotaShares.has_initial_shares` examines."""
_VERSIONS_PER_MOVE = 2**28

Amounts = tuple[int, int, int]
ZERO_AMOUNTS: Amounts = (0, 0, 0)


class Usage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A group's report about one tenant: the version of its quota share, the amounts in use, and the amounts rejected
    within the last second."""

    tenant: int
    version: int
    used: Amounts
    wanted: Amounts


class Report(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    group: int
    uses: list[Usage]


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


class Share:
    """One group's share of one tenant's quotas."""

    __slots__ = ("confirmed_version", "reserved", "target", "unmet_demand", "used", "version")

    def __init__(self, target: Sequence[int]) -> None:
        self.version = GENESIS_VERSION
        self.confirmed_version = 0
        """The latest version of the share that the group has confirmed."""
        self.target = list(target)
        """The amounts that the group may use under the share's current version."""
        self.reserved = list(target)
        """An upper bound on the group's usage. The group cannot exceed it until this reservation is raised."""
        self.used = [0] * RESOURCES
        self.unmet_demand = [0] * RESOURCES


class PoolMembership(NamedTuple):
    """The pool of each group and of each tenant. Those that are not listed belong to the default pool."""

    groups: Mapping[int, int] = {}
    tenants: Mapping[int, int] = {}


ONE_POOL = PoolMembership()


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
        self.groups = tuple(sorted(groups))
        self._group_pools = {group: pools.groups.get(group, DEFAULT_POOL) for group in self.groups}
        self._tenant_pools: dict[int, int] = {}
        self._next_tenant_number = next_number
        self._quotas: dict[int, Quotas] = {}
        self._shares: dict[int, dict[int, Share]] = {}
        self._unconfirmed_tenants: dict[int, dict[int, None]] = {group: {} for group in self.groups}
        """For each group, the tenants whose latest share the group has not confirmed yet, oldest first."""
        self._pending_deletions: dict[int, dict[int, None]] = {group: {} for group in self.groups}
        """For each group, the deleted tenants whose deletion the group has not confirmed yet. Nothing else is kept
        about these tenants."""
        self.groups_awaiting_slots: set[int] = set()
        """The groups that await their first slot. They get shares before they have any demand."""
        self.drained_groups: set[int] = set()
        """The groups that have given up all their slots. They still need a share of the sessions."""
        for tenant, quotas in tenants.items():
            self.set_quotas(tenant, quotas, pools.tenants.get(tenant, DEFAULT_POOL))
            for group, share in self._shares[tenant].items():
                share.confirmed_version = share.version
                del self._unconfirmed_tenants[group][tenant]

    # Updates and queries.

    def set_quotas(self, tenant: int, quotas: Quotas, pool: int = DEFAULT_POOL) -> None:
        """Add a tenant to a pool or change its quotas. Lowering a quota does not revoke anything that is in use."""
        previous, self._quotas[tenant] = self._quotas.get(tenant), quotas
        if previous is None:
            self._next_tenant_number = max(self._next_tenant_number, tenant + 1)
            self._tenant_pools[tenant] = pool
            shares = {group: Share(ZERO_AMOUNTS) for group in self.groups if self._group_pools[group] == pool}
            self._shares[tenant] = shares
            for resource, total in enumerate(_totals(quotas)):
                eligible = self._eligible_shares(shares, resource)
                for share, amount in zip(eligible, even_split(total, len(eligible)), strict=True):
                    share.target[resource] = share.reserved[resource] = amount
            for group in shares:
                self._unconfirmed_tenants[group][tenant] = None
        elif previous != quotas:
            self._rebalance(
                tenant,
                limits_changed=_per_request_limits(previous) != _per_request_limits(quotas),
                totals_changed=_totals(previous) != _totals(quotas),
            )

    def remove(self, tenant: int) -> None:
        """Remove a deleted tenant, whose number is never reused. Each group is notified and drops the tenant once none
        of the tenant's rows remain."""
        if self._quotas.pop(tenant, None) is not None:
            del self._tenant_pools[tenant]
            for group in self._shares.pop(tenant):
                self._unconfirmed_tenants[group].pop(tenant, None)
                self._pending_deletions[group][tenant] = None

    def report(self, report: Report, level: int = 1) -> None:
        """Apply a group's usage report by the rules of ``level``. Reports may be late, duplicated or lost."""
        for usage in report.uses:
            share = self._shares.get(usage.tenant, {}).get(report.group)
            if share is None:
                self._track_deletion(report.group, usage)
            elif usage.version <= share.version:
                confirms = share.confirmed_version < usage.version == share.version
                is_hardened = level >= HARDENED_LEVEL
                is_usage_unchanged = is_hardened and _is_same_usage(share, usage)
                self._record_usage(share, report.group, usage)
                redistribute = confirms and (
                    report.group in self.drained_groups
                    or self._is_below_ideal_share(usage.tenant, self.groups_awaiting_slots)
                )
                self._rebalance(
                    usage.tenant,
                    totals_changed=redistribute,
                    use_floors=is_hardened,
                    is_usage_unchanged=is_usage_unchanged,
                )

    def _track_deletion(self, group: int, usage: Usage) -> None:
        """Track whether a group knows that a tenant is deleted.

        A group that reports the tenant as live is notified again, because a delayed message may have recreated the
        tenant's row.
        """
        if not self._is_deleted(group, usage.tenant):
            return
        if usage.version == DELETED_VERSION:
            self._pending_deletions[group].pop(usage.tenant, None)
        else:
            self._pending_deletions[group][usage.tenant] = None

    def _is_deleted(self, group: int, tenant: int) -> bool:
        return group in self._pending_deletions and tenant not in self._quotas and 0 < tenant < self._next_tenant_number

    def _record_usage(self, share: Share, group: int, usage: Usage) -> None:
        """Store a group's usage and rejected demand. If it has the latest share, free its excess reservation."""
        share.used, share.unmet_demand = list(usage.used), list(usage.wanted)
        if usage.version < share.version:
            return
        share.confirmed_version = share.version
        self._unconfirmed_tenants[group].pop(usage.tenant, None)
        # Since this report, the group has used at most the greater of its reported usage and its target. An older
        # report of the same version cannot raise a reservation that a newer report has lowered.
        share.reserved = [
            min(reserved, max(target, used))
            for reserved, target, used in zip(share.reserved, share.target, share.used, strict=True)
        ]

    def unconfirmed_shares(self, group: int) -> Iterator[QuotaShare]:
        """Yield the quota shares that the group has not confirmed yet."""
        for tenant in self._unconfirmed_tenants.get(group, ()):
            yield self.quota_share(tenant, group)
        for tenant in self._pending_deletions.get(group, ()):
            yield QuotaShare(tenant, DELETED_VERSION, *ZERO_AMOUNTS, waiters_per_lock=0, ttl_ms=0, metadata_bytes=0)

    def quota_share(self, tenant: int, group: int) -> QuotaShare:
        share, quotas = self._shares[tenant][group], self._quotas[tenant]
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

    def would_change(self, group: int, usage: Usage) -> bool:
        """Return whether reporting this usage would change the state."""
        share = self._shares.get(usage.tenant, {}).get(group)
        if share is None:
            return self._is_deleted(group, usage.tenant) and (usage.version == DELETED_VERSION) == (
                usage.tenant in self._pending_deletions[group]
            )
        if usage.version > share.version:
            return False
        return not _is_same_usage(share, usage) or share.confirmed_version < usage.version == share.version

    # Groups that gain and lose slots.

    def add_groups(self, pools: Mapping[int, int]) -> None:
        """Take note of new groups, given the pool of each group. :meth:`set_empty_groups` creates their shares."""
        for group in sorted(pools.keys() - self._group_pools.keys()):
            self.groups = (*self.groups, group)
            self._group_pools[group] = pools[group]
            self._unconfirmed_tenants[group], self._pending_deletions[group] = {}, {}

    def set_empty_groups(self, filling: set[int], drained: set[int]) -> None:
        """Take note of the groups without slots, which may include new ones.

        A group whose role has changed gets a new version of each share. Its confirmation starts the redistribution, so
        that work is spread over many log entries.
        """
        changed = (filling - self.groups_awaiting_slots) | (drained - self.drained_groups)
        self.groups_awaiting_slots, self.drained_groups = filling, drained
        self.add_groups(dict.fromkeys(changed, DEFAULT_POOL))
        for group in sorted(changed):
            for tenant, shares in self._shares.items():
                if self._tenant_pools[tenant] != self._group_pools[group]:
                    continue
                if group in shares:
                    shares[group].version += 1
                else:
                    shares[group] = Share(ZERO_AMOUNTS)
                if group in drained:
                    shares[group].target[:_SESSIONS] = ZERO_AMOUNTS[:_SESSIONS]
                self._unconfirmed_tenants[group][tenant] = None

    def has_initial_shares(self, group: int) -> bool:
        """Return whether a group that awaits its first slot has confirmed its shares, and no larger ones are due.

        Of the shares that other groups have yet to confirm, only the oldest are examined.
        """
        pending = {
            tenant for tenants in self._unconfirmed_tenants.values() for tenant in islice(tenants, _EXAMINED_MAX)
        }
        return not self._unconfirmed_tenants[group] and not any(
            self._is_below_ideal_share(tenant, [group]) for tenant in pending
        )

    def _is_below_ideal_share(self, tenant: int, groups: Collection[int]) -> bool:
        """Return whether one of these groups has less than three quarters of its ideal share of a resource."""
        shares = self._shares[tenant]
        groups = shares.keys() & groups
        for resource, total in enumerate(_totals(self._quotas[tenant])) if groups else ():
            eligible = self._eligible_shares(shares, resource)
            running_low = [_is_running_low(share, resource) for share in eligible]
            ideal = dict(zip(eligible, _ideal_split(eligible, resource, total, running_low), strict=True))
            if any(4 * shares[group].target[resource] < 3 * ideal[shares[group]] for group in groups):
                return True
        return False

    def _eligible_shares(self, shares: Mapping[int, Share], resource: int) -> list[Share]:
        """Return the shares of the groups that can use a resource."""
        return [share for group, share in shares.items() if resource == _SESSIONS or group not in self.drained_groups]

    def transfer_moved_quota(self, move: int, source: int, target: int, held: Mapping[int, int]) -> None:
        """Move the shares of marks and keys that have moved. The two groups have already shifted theirs.

        Both get new versions: a delayed ALLOT may have undone the target's shift, and the source ignores all versions
        below :func:`version_after_move`.
        """
        for tenant in sorted(held.keys() & self._shares.keys()):
            from_share, to_share = self._shares[tenant][source], self._shares[tenant][target]
            amount = min(held[tenant], from_share.reserved[_HELD])
            for from_amounts, to_amounts in (
                (from_share.target, to_share.target),
                (from_share.reserved, to_share.reserved),
            ):
                from_amounts[_HELD] = max(from_amounts[_HELD] - amount, 0)
                to_amounts[_HELD] += amount
            for group, share in ((source, from_share), (target, to_share)):
                share.version = max(share.version + 1, version_after_move(move))
                self._unconfirmed_tenants[group][tenant] = None

    # Rebalancing.

    def _rebalance(
        self,
        tenant: int,
        *,
        limits_changed: bool = False,
        totals_changed: bool = False,
        use_floors: bool = False,
        is_usage_unchanged: bool = False,
    ) -> None:
        """Move a tenant's shares to the groups that need them.

        ``limits_changed`` means that a per-request limit has changed, so every group needs a new version.
        ``totals_changed`` means that a total or the groups that share it have changed. ``use_floors`` applies
        :func:`_with_floors`. ``is_usage_unchanged`` means that no usage has changed.
        """
        shares, totals = self._shares[tenant], _totals(self._quotas[tenant])
        old_targets = {group: list(share.target) for group, share in shares.items()}
        for resource, total in enumerate(totals):
            in_drained = sum(
                shares[group].reserved[resource]
                for group in self.drained_groups.intersection(shares)
                if resource != _SESSIONS
            )
            _rebalance_resource(
                self._eligible_shares(shares, resource),
                resource,
                total - in_drained,
                totals_changed,
                use_floors,
                is_usage_unchanged,
            )
        for group, share in shares.items():
            if limits_changed or share.target != old_targets[group]:
                share.version += 1
                self._unconfirmed_tenants[group][tenant] = None

    # Snapshots.

    def export(self) -> list[ShareRow]:
        deletions = sorted((tenant, group) for group, tenants in self._pending_deletions.items() for tenant in tenants)
        rows = [
            ShareRow(
                tenant=tenant,
                group=group,
                version=share.version,
                reported=share.confirmed_version,
                target=_amounts(share.target),
                reserved=_amounts(share.reserved),
                used=_amounts(share.used),
                wanted=_amounts(share.unmet_demand),
            )
            for tenant, shares in sorted(self._shares.items())
            for group, share in sorted(shares.items())
        ]
        nothing = (ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS)
        return rows + [ShareRow(tenant, group, DELETED_VERSION, 0, *nothing) for tenant, group in deletions]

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
        missing = {(tenant, group) for tenant, shares in state._shares.items() for group in shares}
        for row in rows:
            if row.version == DELETED_VERSION and state._is_deleted(row.group, row.tenant):
                state._pending_deletions[row.group][row.tenant] = None
                continue
            if (row.tenant, row.group) not in missing:
                raise ValueError(f"a share of tenant {row.tenant} in group {row.group} is invalid or appears twice")
            missing.remove((row.tenant, row.group))
            share = state._shares[row.tenant][row.group]
            share.version, share.confirmed_version = row.version, row.reported
            share.target, share.reserved = list(row.target), list(row.reserved)
            share.used, share.unmet_demand = list(row.used), list(row.wanted)
            if share.confirmed_version < share.version:
                state._unconfirmed_tenants[row.group][row.tenant] = None
        if missing:
            raise ValueError(f"the snapshot has no quota share for these (tenant, group) pairs: {sorted(missing)[:3]}")
        return state


def version_after_move(move: int) -> int:
    """Return the lowest version of a share that accounts for the rows of this slot move.

    The source of the move takes the version just below it. It therefore ignores older shares, which still include the
    quota of its exported rows. The meta group in turn ignores its reports, and does not take that quota for unused.
    """
    return min(move, DELETED_VERSION // _VERSIONS_PER_MOVE - 1) * _VERSIONS_PER_MOVE


def _is_same_usage(share: Share, usage: Usage) -> bool:
    return tuple(share.used) == usage.used and tuple(share.unmet_demand) == usage.wanted


def _rebalance_resource(
    shares: list[Share], resource: int, total: int, totals_changed: bool, use_floors: bool, is_usage_unchanged: bool
) -> None:
    """Set each group's new target for one resource. A group's reservation can grow only by taking quota that no group
    has reserved."""
    free = total - sum(share.reserved[resource] for share in shares)
    if free < 0:
        # The total was lowered. Groups keep what they hold, so no group gets more until the reservations fit again.
        for share in shares:
            share.target[resource] = 0
        return
    running_low = [_is_running_low(share, resource) for share in shares]
    if not (totals_changed or any(running_low)):
        return
    ideal = _ideal_split(shares, resource, total, running_low)
    if use_floors:
        ideal = _with_floors(ideal, [share.used[resource] + share.unmet_demand[resource] for share in shares], total)
    to_raise = [
        totals_changed or (wants_more and _is_worth_raising(share, resource, ideal_amount))
        for share, ideal_amount, wants_more in zip(shares, ideal, running_low, strict=True)
    ]
    shortfall = sum(
        max(ideal_amount - share.reserved[resource], 0)
        for share, ideal_amount, wants_more in zip(shares, ideal, to_raise, strict=True)
        if wants_more
    )
    # A group may be short only because its share was lowered. If that alone could lower another share, two groups
    # would take the spare quota from each other for ever.
    may_lower = totals_changed or not is_usage_unchanged or any(share.unmet_demand[resource] for share in shares)
    for share, ideal_amount, wants_more in zip(shares, ideal, to_raise, strict=True):
        target, reserved = share.target[resource], share.reserved[resource]
        if share.confirmed_version < share.version and not totals_changed:
            # Wait for the group to confirm its last change. Otherwise its reports might never match the latest version.
            continue
        if ideal_amount < target and shortfall > free and may_lower:
            share.target[resource] = ideal_amount
        elif ideal_amount > target and wants_more:
            extra = max(min(ideal_amount - reserved, free), 0)
            free -= extra
            share.reserved[resource] = reserved + extra
            share.target[resource] = max(target, min(ideal_amount, reserved + extra))


def _is_running_low(share: Share, resource: int) -> bool:
    """Return whether the group recently rejected requests or has nearly used up its share."""
    return share.unmet_demand[resource] > 0 or is_nearly_used(share.used[resource], share.target[resource])


def is_nearly_used(used: int, target: int) -> bool:
    """Return whether more than three quarters of ``target`` is used."""
    return 4 * used > 3 * target


def _is_worth_raising(share: Share, resource: int, ideal_amount: int) -> bool:
    """Return whether a share is worth raising. Small increases are skipped unless requests were rejected, because each
    move of quota costs an entry in three Raft logs."""
    target = share.target[resource]
    return ideal_amount > target and (share.unmet_demand[resource] > 0 or ideal_amount - target > target // 8)


def _ideal_split(shares: list[Share], resource: int, total: int, running_low: list[bool]) -> list[int]:
    """Split the total by demand. Half of the surplus goes to the groups that are running out of quota, because their
    demand may keep growing."""
    used = [share.used[resource] for share in shares]
    demands = [share.used[resource] + share.unmet_demand[resource] for share in shares]
    spare = total - sum(demands)
    if spare < 0:
        allotted = max_min_fair(total, used)
        rest = max_min_fair(total - sum(allotted), [share.unmet_demand[resource] for share in shares])
        return [one + other for one, other in zip(allotted, rest, strict=True)]
    growing = [index for index in range(len(shares)) if running_low[index]] or list(range(len(shares)))
    even_part = spare // 2
    split = [amount + extra for amount, extra in zip(demands, even_split(even_part, len(shares)), strict=True)]
    for index, extra in zip(growing, even_split(spare - even_part, len(growing)), strict=True):
        split[index] += extra
    return split


def _with_floors(split: list[int], demands: list[int], total: int) -> list[int]:
    """Move spare quota back to the groups that ``split`` leaves with less than an even share.

    The rate limit spreads a large set of acquires over several seconds, one group after another. The groups that are
    served first must not take the quota that the later ones are about to need. A group that needs more than an even
    share does keep room to grow, in proportion to its excess.
    """
    even = even_split(total, len(split))
    shortfall = [max(min(fair, FLOOR_MAX) - amount, 0) for amount, fair in zip(split, even, strict=True)]
    minimums = [
        fair if demand <= fair else demand + 2 * (demand - fair) + fair // 8
        for demand, fair in zip(demands, even, strict=True)
    ]
    cuts = max_min_fair(
        sum(shortfall), [max(amount - minimum, 0) for amount, minimum in zip(split, minimums, strict=True)]
    )
    allotted = max_min_fair(sum(cuts), shortfall)
    return [amount - cut + extra for amount, cut, extra in zip(split, cuts, allotted, strict=True)]


def even_split(total: int, parts: int) -> list[int]:
    """Split ``total`` as evenly as possible. Any remainder is spread over the first parts."""
    share, rest = divmod(total, parts) if parts else (0, 0)
    return [share + (index < rest) for index in range(parts)]


def max_min_fair(total: int, demands: Sequence[int]) -> list[int]:
    """Split ``total`` with max-min fairness. No part gets more than it requests, and a part gets less than another only
    if it requests less."""
    allotted = [0] * len(demands)
    order = sorted(range(len(demands)), key=lambda index: (demands[index], index))
    for position, index in enumerate(order):
        allotted[index] = min(demands[index], total // (len(order) - position))
        total -= allotted[index]
    return allotted


def first_shares(tenant: int, quotas: Quotas, groups: Iterable[int]) -> dict[int, QuotaShare]:
    """Return each group's initial share, which is an even split. These shares go into the groups' genesis."""
    split = QuotaShares(groups, {tenant: quotas})
    return {group: split.quota_share(tenant, group) for group in split.groups}


def _totals(quotas: Quotas) -> Amounts:
    return (quotas.held, quotas.waiters, quotas.sessions)


def _per_request_limits(quotas: Quotas) -> Amounts:
    """Return the limits that are the same in every group."""
    return (quotas.waiters_per_lock, quotas.ttl_ms, quotas.metadata_bytes)


def _amounts(values: Sequence[int]) -> Amounts:
    held, waiters, sessions = values
    return (held, waiters, sessions)
