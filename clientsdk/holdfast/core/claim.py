"""A claim acquires any one of several locks in one shard group (``docs/internals/protocol.md``, Claims).

The group chooses the lock, and the grant says which one it is.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from holdfast.protocol.frames import SDK_HELD, Kind, Options, Status
from holdfast.protocol.levels import COORDINATING

from .client import ClientCore
from .lease import ELSEWHERE_MS, GroupClient
from .lock import OK, Hold
from .refusals import level_refusal

CLAIM: Final = int(Kind.CLAIM)


class ClaimHold(Hold):
    """A single-use hold for one of the locks named in ``options.cursor``, or for any offered lock if that is empty."""

    __slots__ = ("_deadline_ms", "_home", "_prefix", "unsure")

    def __init__(
        self, core: ClientCore, group: GroupClient, prefix: str, ttl_ms: int, wait_ms: int, options: Options
    ) -> None:
        super().__init__(core, "", ttl_ms, wait_ms, options, None, True)
        self._home = group
        self._prefix = prefix
        self._deadline_ms = core.clock() + core.timeout_ms
        self.unsure: list[str] = []
        """After a failed claim, the locks that were held only by an agent or a negative cache.

        Acquiring one of them directly by its name may still succeed.
        """

    def issue(self, lease: int, wait_ms: int) -> None:
        group = self.group = self._home
        if group.level < COORDINATING:
            error = level_refusal(group, self._deadline_ms)
            if error is None:
                self.core.after(ELSEWHERE_MS, partial(self._retry_attempt, self._attempt))
            else:
                self._fail(error)
            return
        mark = 0 if self._listener is None else SDK_HELD
        batch = group.writes.call(self, CLAIM, self._prefix, 0, mark, self.ttl_ms, wait_ms, self.options)
        self._batch, self._at = batch, len(batch.callers) - 1
        if self.trace is not None:
            batch.trace_last(self.trace)

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if kind == CLAIM and status == OK:
            self.name = detail
        elif kind == CLAIM and status == Status.BUSY and self.options is not None:
            names = self.options.cursor.split("\n")
            self.unsure = [names[at] for at in detail[3]]
        super().answered(kind, status, token, deadline_ms, detail, seq, sent_ms)

    def granted(self, token: int, name: str) -> None:
        self.name = name
        super().granted(token, name)
