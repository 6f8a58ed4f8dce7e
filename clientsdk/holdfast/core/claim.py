"""A claim acquires any one of several locks in one shard group (``docs/internals/protocol.md``, Claims).

The group chooses the lock, and the grant says which one it is.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from holdfast_common.protocol.frames import (
    FOLLOWS_SLOT_TABLE,
    FOLLOWS_SLOT_TABLE_NOT_SDK_HELD,
    Kind,
    Options,
    Reason,
    Status,
)
from holdfast_common.protocol.levels import RECIPES_LEVEL, SLOT_MOVES_LEVEL

from .client import ClientCore
from .grant import OK, WAITING
from .lease import MOVED_RETRY_MS, GroupClient
from .lock import Hold
from .refusals import level_refusal

CLAIM: Final = int(Kind.CLAIM)


class ClaimHold(Hold):
    """A single-use hold for one of the locks named in ``options.cursor``, or for any offered lock if that is empty.

    The hold stays with its group. Its user must replace it when a new slot table assigns the names to other groups.
    """

    __slots__ = ("_claim_group", "_deadline_ms", "_level", "_prefix", "possibly_free")

    def __init__(
        self, core: ClientCore, group: GroupClient, prefix: str, ttl_ms: int, wait_ms: int, options: Options
    ) -> None:
        super().__init__(core, "", ttl_ms, wait_ms, options, None, True)
        self._claim_group = group
        self._level = 0
        """The group's level when the claim was last sent."""
        self._prefix = prefix
        self._deadline_ms = core.clock() + core.timeout_ms
        self.possibly_free: list[str] = []
        """After a failed claim, the locks that were held only by an agent or a negative cache.

        Acquiring one of them directly by its name may still succeed.
        """

    def issue(self, lease: int, wait_ms: int) -> None:
        """Add the CLAIM to a batch, with flags in its token column, once the group is known to support claims."""
        group = self.group = self._claim_group
        if group.level < RECIPES_LEVEL:
            error = level_refusal(group, self._deadline_ms)
            if error is None:
                self.core.after(MOVED_RETRY_MS, partial(self._retry_attempt, self._attempt))
            else:
                self._fail(error)
            return
        self._level = group.level
        flags = FOLLOWS_SLOT_TABLE
        if self._listener is None:
            # Below level 5, any token other than 0 means that a lock object relies on the grant.
            flags = FOLLOWS_SLOT_TABLE_NOT_SDK_HELD if group.level >= SLOT_MOVES_LEVEL else 0
        batch = group.writes.call(self, CLAIM, self._prefix, 0, flags, self.ttl_ms, wait_ms, self.options)
        self._batch, self._batch_index = batch, len(batch.callers) - 1
        if self.trace is not None:
            batch.trace_last(self.trace)

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        """Handle a response. ``detail`` names the granted lock, or after ``BUSY`` lists those that may be free."""
        if kind == CLAIM and status == OK:
            self.name = detail
        elif kind == CLAIM and status == Status.BUSY and self.options is not None:
            names = self.options.cursor.split("\n")
            self.possibly_free = [names[index] for index in detail[3]]
        super().on_response(kind, status, token, deadline_ms, detail, seq, sent_ms)
        if self.state is WAITING and self._level < SLOT_MOVES_LEVEL <= self.group.level:
            # The group counts a claim from before its upgrade as one that ignores the slot table, and would keep all
            # its slots for it. Tickets are queried after each new level, so a response always leads here.
            self.on_lease_ended(Reason.NONE, "")

    def on_ticket_ended(self, reason: Reason, text: str = "") -> None:
        # A claim has no duplicates. The group cancels it only if it took it for a claim that ignores the slot table.
        super().on_ticket_ended(Reason.NONE if reason == Reason.CANCELLED else reason, text)

    def on_granted(self, token: int, name: str) -> None:
        self.name = name
        super().on_granted(token, name)
