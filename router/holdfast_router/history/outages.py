"""Decides whether an outage of the service has caused a loss (``docs/internals/history.md``)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from holdfast_common.protocol.admin.records import Outage
from holdfast_common.protocol.levels import EPOCH_S, TOKENS_PER_SECOND_BITS
from holdfast_common.protocol.limits import TOKEN_MAX
from holdfast_common.protocol.records import Incident

from .episodes import Downtime

UNNOTICED_MS: Final = 20_000
"""The time for which routers may have served again before the courier observes them."""
MISDATED_MS: Final = 5000
"""The time after the recorded end of a group's outage at which a grant from before the outage can appear.

A hold's age omits the outage and any later election, and an observation is dated at the start of its round.
"""
_NOT_RENEWED: Final = re.compile(r"$|the lease |the service no longer knows |an agent held the lock")
"""The start of the detail of an expiry that the holder did not choose, as it does with ``max_duration``."""


def is_unrenewed(loss: Incident) -> bool:
    """Return whether a hold was lost for lack of a renewal. An outage causes no other losses."""
    return loss.reason == "expired" and _NOT_RENEWED.match(loss.detail) is not None


class Outages:
    """Finds the outages of losses among the downtimes of a range."""

    def __init__(self, downtimes: Iterable[Downtime]) -> None:
        self._downtimes = sorted(downtimes, key=lambda each: each.from_ms)
        self._by_group: dict[int, list[Downtime]] = {}

    def find(self, loss: Incident, at_ms: int, group: int) -> Outage | None:
        """Return the outage during which the lease of an unrenewed hold expired, if there is one."""
        if group not in self._by_group:
            self._by_group[group] = self._merge(group)
        for each in reversed(self._by_group[group]):
            if each.from_ms <= at_ms and _has_caused(each, loss, at_ms):
                return Outage("service" if each.is_total else "group", each.from_ms, each.to_ms)
        return None

    def _merge(self, group: int) -> list[Downtime]:
        """Return a group's downtimes in order, with those that touch as one. Their ``groups`` name no other."""
        merged: list[Downtime] = []
        for each in self._downtimes:
            groups = (group,) if group in each.groups else ()
            if not groups and not each.is_total:
                continue
            if merged and each.from_ms <= _end_of(last := merged[-1]):
                to_ms, is_total = max(last, each, key=_end_of).to_ms, last.is_total or each.is_total
                merged[-1] = replace(last, to_ms=to_ms, groups=last.groups or groups, is_total=is_total)
            else:
                merged.append(replace(each, groups=groups))
        return merged


def _end_of(downtime: Downtime) -> int:
    return downtime.to_ms or TOKEN_MAX


def _has_caused(downtime: Downtime, loss: Incident, at_ms: int) -> bool:
    end_ms, granted_ms = _end_of(downtime), at_ms - loss.took_ms
    if not downtime.groups:
        return at_ms <= end_ms and granted_ms <= max(downtime.begun_ms, end_ms - UNNOTICED_MS)
    # The group's clock stood still, so the rest of the lease passed only after the return. The holder's clock ran on,
    # and it lost the lock during the outage if that rest was shorter than the outage.
    has_expired = downtime.begun_ms < at_ms <= end_ms + (end_ms - downtime.from_ms)
    # A token shows when its leader was elected, unless a wrong clock has once raised the tokens.
    elected_ms = 1000 * (EPOCH_S + (loss.token >> TOKENS_PER_SECOND_BITS))
    return has_expired and granted_ms < end_ms + MISDATED_MS and not downtime.begun_ms < elected_ms <= at_ms
