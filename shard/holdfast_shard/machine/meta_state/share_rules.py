"""The rules by which one tenant's quota shares follow demand (``docs/internals/quotas.md``).

Shares are immutable, and every function here is pure. Tenants with the same quotas and no usage therefore pass through
the same objects, which are computed and stored once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import msgspec

from holdfast_common.protocol.levels import LOWERED_SHARE_HANDOVERS_LEVEL, SHARE_FLOORS_LEVEL, SHARE_SPREADING_LEVEL

GENESIS_VERSION = 1
HELD, SESSIONS = 0, 2
FLOOR_MAX = 1024
"""The most quota that is kept for a group that does not use it. This is enough for the largest lock set."""

# Stored by position. Any change to the fields needs a new level.
Amounts = tuple[int, int, int]
"""An amount of each resource that is divided: held locks, waiters and sessions."""
ZERO_AMOUNTS: Amounts = (0, 0, 0)


class Share(msgspec.Struct, frozen=True, eq=False, gc=False):
    """One group's share of one tenant's quotas. Create it with :func:`make_share`. Shares compare by identity."""

    version: int
    confirmed_version: int
    """The latest version of the share that the group has confirmed."""
    target: Amounts
    """The amounts that the group may use under the share's current version."""
    reserved: Amounts
    """An upper bound on the group's usage. The group cannot exceed it until this reservation is raised."""
    used: Amounts
    unmet_demand: Amounts

    @property
    def is_confirmed(self) -> bool:
        return self.confirmed_version >= self.version

    def successor(self, target: Amounts, reserved: Amounts, version_min: int = 0) -> Share:
        """Return the next version of this share."""
        version = max(self.version + 1, version_min)
        return make_share(version, self.confirmed_version, target, reserved, self.used, self.unmet_demand)


make_share = lru_cache(maxsize=4096)(Share)
EMPTY_SHARE = make_share(GENESIS_VERSION, 0, ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS, ZERO_AMOUNTS)

Shares = tuple[Share, ...]
"""A tenant's share in each group of its pool, by the group's position in the pool."""


class EmptyGroups(NamedTuple):
    """The positions of a pool's groups that have no slots."""

    awaiting: frozenset[int] = frozenset()
    drained: frozenset[int] = frozenset()


class Outcome(NamedTuple):
    shares: Shares
    changed: tuple[int, ...]
    """The positions of the shares that have a new version."""


@dataclass(slots=True)
class _Part:
    """One resource of a share, while it is being rebalanced."""

    position: int
    target: int
    reserved: int
    used: int
    unmet_demand: int
    is_confirmed: bool

    @property
    def is_running_low(self) -> bool:
        """Whether the group recently rejected requests or has nearly used up its share."""
        return self.unmet_demand > 0 or is_nearly_used(self.used, self.target)


class _Resource:
    """One resource of a tenant, while it is being rebalanced among the groups that can use it."""

    def __init__(self, shares: Shares, resource: int, total: int, drained: frozenset[int]) -> None:
        excluded = () if resource == SESSIONS else drained
        self.parts = [
            _Part(
                position,
                share.target[resource],
                share.reserved[resource],
                share.used[resource],
                share.unmet_demand[resource],
                share.is_confirmed,
            )
            for position, share in enumerate(shares)
            if position not in excluded
        ]
        self.total = total - sum(shares[position].reserved[resource] for position in excluded)
        """The tenant's total, without what drained groups still reserve."""
        self.free = self.total - sum(part.reserved for part in self.parts)

    def ideal(self, *, use_floors: bool, favour_growing: bool = True) -> list[int]:
        """Return each part's ideal amount. Without ``favour_growing``, it does not depend on the current shares."""
        ideal = _ideal_split(self.parts, self.total, favour_growing)
        if use_floors:
            return _with_floors(ideal, [part.used + part.unmet_demand for part in self.parts], self.total)
        return ideal

    def move_towards(self, ideal: list[int], *, move_all: bool, may_lower: bool = True) -> None:
        """Set new targets for the groups that are running low, or for all. A reservation can grow only by taking quota
        that no group has reserved."""
        if self.free < 0:
            # The total was lowered. Groups keep what they hold, so no group gets more until the reservations fit again.
            for part in self.parts:
                part.target = 0
            return
        wishes = [
            (part, amount, move_all or (part.is_running_low and _is_worth_raising(part, amount)))
            for part, amount in zip(self.parts, ideal, strict=True)
        ]
        shortfall = sum(max(amount - part.reserved, 0) for part, amount, wants_more in wishes if wants_more)
        for part, amount, wants_more in wishes:
            if not (part.is_confirmed or move_all):
                # Wait for the group to confirm its last change. Otherwise its reports might never match the version.
                continue
            if amount < part.target and shortfall > self.free and may_lower:
                part.target = amount
            elif amount > part.target and wants_more:
                extra = max(min(amount - part.reserved, self.free), 0)
                self.free -= extra
                part.reserved += extra
                part.target = max(part.target, min(amount, part.reserved))

    def follow_demand(self, *, use_floors: bool, is_usage_unchanged: bool = False) -> None:
        """Move quota to the groups that are running low."""
        if self.free < 0 or any(part.is_running_low for part in self.parts):
            # A group may be short only because its share was lowered. If that alone could lower another share, two
            # groups would take the spare quota from each other for ever.
            may_lower = not is_usage_unchanged or any(part.unmet_demand for part in self.parts)
            self.move_towards(self.ideal(use_floors=use_floors), move_all=False, may_lower=may_lower)

    def spread_if_due(self, awaiting: frozenset[int], *, is_forced: bool) -> bool:
        """Divide the spare quota evenly if a group lacks its part of it, and return whether that was so (level 6).

        The goal depends on the usage alone. With constant usage, each step therefore brings the shares closer to it.
        """
        lacking = [part for part in self.parts if part.position in awaiting or not part.target]
        if not (lacking or is_forced):
            return False
        goal = self.ideal(use_floors=True, favour_growing=False)
        goals = {part.position: amount for part, amount in zip(self.parts, goal, strict=True)}
        has_spare = self.free > 0 and not any(part.unmet_demand for part in self.parts)
        is_calm = not any(part.is_running_low for part in self.parts)
        # Demand leaves an idle group about half of its goal, so a third does not undo what demand has moved.
        is_due = is_forced or any(
            (part.position in awaiting and 3 * part.target < goals[part.position])
            or (has_spare and part.target < goals[part.position] and (is_calm or not part.target))
            for part in lacking
        )
        if is_due:
            self.move_towards(goal, move_all=True)
        return is_due


@lru_cache(maxsize=256)
def even_shares(totals: Amounts, groups: int, drained: frozenset[int], confirmed_version: int) -> Shares:
    """Return a new tenant's shares. A drained group gets only sessions."""
    held, waiters = (iter(even_split(total, groups - len(drained))) for total in totals[:SESSIONS])
    targets = (
        (0, 0, sessions) if position in drained else (next(held), next(waiters), sessions)
        for position, sessions in enumerate(even_split(totals[SESSIONS], groups))
    )
    return tuple(
        make_share(GENESIS_VERSION, confirmed_version, target, target, ZERO_AMOUNTS, ZERO_AMOUNTS) for target in targets
    )


def after_new_quotas(
    shares: Shares, old_totals: Amounts, totals: Amounts, empty: EmptyGroups, level: int, *, limits_changed: bool
) -> Outcome:
    """Return the shares after a change of the quotas. A new per-request limit gives every share a new version."""
    resources = _resources(shares, totals, empty)
    for resource in resources:
        if totals != old_totals:
            resource.move_towards(resource.ideal(use_floors=False), move_all=True)
        else:
            resource.follow_demand(use_floors=False)
    was_over_total = exceeds_held_total(shares, old_totals)
    renew_all = limits_changed or _changes_handovers(was_over_total, shares, totals, level)
    return _outcome(shares, resources, renew_all=renew_all)


@lru_cache(maxsize=256)
def after_report(
    shares: Shares,
    position: int,
    version: int,
    used: Amounts,
    wanted: Amounts,
    totals: Amounts,
    empty: EmptyGroups,
    level: int,
) -> Outcome:
    """Return the shares after the group at ``position`` has reported its usage under ``version`` of its share."""
    before = shares[position]
    after = _with_usage(before, version, used, wanted)
    was_over_total = exceeds_held_total(shares, totals)
    shares = (*shares[:position], after, *shares[position + 1 :])
    confirms = after.is_confirmed and not before.is_confirmed
    is_drained = position in empty.drained
    renew_all = _changes_handovers(was_over_total, shares, totals, level)
    if not (renew_all or (confirms and (is_drained or empty.awaiting))) and _is_balanced(shares, totals):
        return Outcome(shares, ())
    resources = _resources(shares, totals, empty)
    use_floors = level >= SHARE_FLOORS_LEVEL
    is_usage_unchanged = level >= SHARE_FLOORS_LEVEL and (before.used, before.unmet_demand) == (used, wanted)
    may_spread = confirms and level >= SHARE_SPREADING_LEVEL
    starts_over = confirms and not may_spread and (is_drained or _is_below_ideal(shares, totals, empty))
    for index, resource in enumerate(resources):
        has_returned_quota = is_drained and index != SESSIONS and after.reserved[index] < before.reserved[index]
        if starts_over:
            resource.move_towards(resource.ideal(use_floors=use_floors), move_all=True)
        elif not (may_spread and resource.spread_if_due(empty.awaiting, is_forced=has_returned_quota)):
            resource.follow_demand(use_floors=use_floors, is_usage_unchanged=is_usage_unchanged)
    return _outcome(shares, resources, renew_all=renew_all)


def _changes_handovers(was_over_total: bool, shares: Shares, totals: Amounts, level: int) -> bool:
    """Return whether hand-overs stop or resume. Groups learn of that only from a new version of their shares."""
    return level >= LOWERED_SHARE_HANDOVERS_LEVEL and was_over_total != exceeds_held_total(shares, totals)


def exceeds_held_total(shares: Shares, totals: Amounts) -> bool:
    """Return whether the groups have reported more held locks than the total. Only a lowered total causes that."""
    return sum([min(share.used[HELD], share.reserved[HELD]) for share in shares]) > totals[HELD]


def _with_usage(share: Share, version: int, used: Amounts, wanted: Amounts) -> Share:
    """Return the share with the group's usage. If the group has the latest version, free its excess reservation."""
    if version < share.version:
        return make_share(share.version, share.confirmed_version, share.target, share.reserved, used, wanted)
    # Since this report, the group has used at most the greater of its reported usage and its target. An older report of
    # the same version cannot raise a reservation that a newer report has lowered.
    reserved = tuple(map(min, share.reserved, map(max, share.target, used)))
    return make_share(version, version, share.target, reserved, used, wanted)


def _is_balanced(shares: Shares, totals: Amounts) -> bool:
    """Return whether no rule would move any quota. This check is several times faster than trying them."""
    distinct = set(shares)
    for resource, total in enumerate(totals):
        free = total - sum([share.reserved[resource] for share in shares])
        if free < 0:
            return False
        for share in distinct:
            target = share.target[resource]
            if (
                share.unmet_demand[resource] > 0
                or is_nearly_used(share.used[resource], target)
                or (free and not target)
            ):
                return False
    return True


def _is_below_ideal(shares: Shares, totals: Amounts, empty: EmptyGroups) -> bool:
    """Return whether a group that awaits slots has less than three quarters of an ideal share (levels below 6)."""
    for resource, total in zip(_resources(shares, totals, empty), totals, strict=True) if empty.awaiting else ():
        for part, amount in zip(resource.parts, _ideal_split(resource.parts, total, True), strict=True):
            if part.position in empty.awaiting and 4 * part.target < 3 * amount:
                return True
    return False


def _resources(shares: Shares, totals: Amounts, empty: EmptyGroups) -> list[_Resource]:
    return [_Resource(shares, resource, total, empty.drained) for resource, total in enumerate(totals)]


def _outcome(shares: Shares, resources: list[_Resource], *, renew_all: bool = False) -> Outcome:
    """Return the shares with the amounts of ``resources``. A share whose target has changed gets a new version."""
    targets, reservations = [list(share.target) for share in shares], [list(share.reserved) for share in shares]
    for index, resource in enumerate(resources):
        for part in resource.parts:
            targets[part.position][index], reservations[part.position][index] = part.target, part.reserved
    result, changed = list(shares), []
    for position, (share, target, reserved) in enumerate(zip(shares, targets, reservations, strict=True)):
        # A reservation is raised only together with its target.
        if renew_all or tuple(target) != share.target:
            result[position] = share.successor(_amounts(target), _amounts(reserved))
            changed.append(position)
    return Outcome(tuple(result), tuple(changed))


def is_nearly_used(used: int, target: int) -> bool:
    """Return whether more than three quarters of ``target`` is used."""
    return 4 * used > 3 * target


def _is_worth_raising(part: _Part, ideal_amount: int) -> bool:
    """Return whether a share is worth raising. Small increases are skipped unless requests were rejected, because each
    move of quota costs an entry in three Raft logs."""
    return ideal_amount > part.target and (part.unmet_demand > 0 or ideal_amount - part.target > part.target // 8)


def _ideal_split(parts: list[_Part], total: int, favour_growing: bool) -> list[int]:
    """Split the total by demand. With ``favour_growing``, half of the surplus goes to the groups that are running out
    of quota, because their demand may keep growing."""
    demands = [part.used + part.unmet_demand for part in parts]
    spare = total - sum(demands)
    if spare < 0:
        allotted = max_min_fair(total, [part.used for part in parts])
        rest = max_min_fair(total - sum(allotted), [part.unmet_demand for part in parts])
        return [one + other for one, other in zip(allotted, rest, strict=True)]
    growing = [index for index, part in enumerate(parts) if part.is_running_low] or list(range(len(parts)))
    even_part = spare // 2 if favour_growing else spare
    split = [amount + extra for amount, extra in zip(demands, even_split(even_part, len(parts)), strict=True)]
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


def _amounts(values: Sequence[int]) -> Amounts:
    held, waiters, sessions = values
    return (held, waiters, sessions)
