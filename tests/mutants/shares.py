"""Bugs in how quota totals are split between groups and in how the groups' usage reports are processed."""

from __future__ import annotations

from holdfast_shard.machine import quota_shares
from holdfast_shard.machine.quota_shares import QuotaShares, Share, Usage
from holdfast_shard.node.quotas import UsageReporter

from .mutant import Mutant, Promise, Selection, Simulation, patch

_SHARES = Selection(("tests/shard/machine/test_quota_shares.py",))
_PROCESSES = Selection(("tests/system/integration/test_quotas.py",), children=True)

_NOTE = QuotaShares._note
_MOVE = quota_shares._move


def _promises_only_the_target(shares: list[Share], resource: int, total: int, *rules: bool) -> None:
    """Count a group's reduced share immediately, although the group may not have received the change."""
    _MOVE(shares, resource, total, *rules)
    for share in shares:
        share.reserved[resource] = share.target[resource]


def _takes_any_version(self: QuotaShares, share: Share, group: int, use: Usage) -> None:
    """Treat a usage report for an older version of a share as if it were for the newest."""
    _NOTE(self, share, group, Usage(use.tenant, share.version, use.used, use.wanted))


def _believes_an_older_report(self: QuotaShares, share: Share, group: int, use: Usage) -> None:
    _NOTE(self, share, group, use)
    if use.version == share.version:
        share.reserved = [max(pair) for pair in zip(share.target, share.used, strict=True)]


def _gives_more_than_is_free(shares: list[Share], resource: int, total: int, *rules: bool) -> None:
    _MOVE(shares, resource, total + 1, *rules)


def _lowers_without_news(shares: list[Share], resource: int, total: int, anew: bool, floors: bool, _: bool) -> None:
    _MOVE(shares, resource, total, anew, floors, False)


MUTANTS = (
    Mutant(
        "quota_shares: groups take spare quota from each other for ever",
        Promise.COUNTED,
        patch(quota_shares, "_move", _lowers_without_news),
        (_SHARES,),
    ),
    Mutant(
        "quota_shares: a lowered share is free before its group has said so",
        Promise.COUNTED,
        patch(quota_shares, "_move", _promises_only_the_target),
        (_SHARES, _PROCESSES),
    ),
    Mutant(
        "quota_shares: a report under an older version counts",
        Promise.COUNTED,
        patch(QuotaShares, "_note", _takes_any_version),
        (_SHARES,),
    ),
    Mutant(
        "quota_shares: an older report raises a promise again",
        Promise.COUNTED,
        patch(QuotaShares, "_note", _believes_an_older_report),
        (_SHARES,),
    ),
    Mutant(
        "quota_shares: one more than the total is shared out",
        Promise.COUNTED,
        patch(quota_shares, "_move", _gives_more_than_is_free),
        (_SHARES, _PROCESSES, Simulation()),
    ),
    Mutant(
        "quota_shares: nobody reports at once what was refused",
        Promise.ANSWERED,
        patch(UsageReporter, "after_turn", lambda self: None),
        (Selection(("tests/shard/node/test_usage_reporter.py",)),),
    ),
)
