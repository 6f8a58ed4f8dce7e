"""Records the batches that a simulated client sends, and injects faults that the test kit does not offer."""

from __future__ import annotations

from collections.abc import Callable

import holdfast
from holdfast_common.protocol.frames import Kind, decode_batch
from holdfast_common.protocol.messages import Msg, decode_request


class Wire:
    def __init__(self, client: holdfast.Client) -> None:
        self.link = client._transport
        self.batches: list[list[Kind]] = []
        self.sent_ms: dict[Kind, float] = {}
        """The time at which each kind of operation was last sent."""
        self.loses: Callable[[int, list[Kind]], bool] = lambda group, kinds: False
        self._send, self.link.send = self.link.send, self._note

    def _note(self, message: int, group: int, request: int, body: bytes) -> None:
        if message in (Msg.OPS, Msg.READ):
            kinds = [Kind(kind) for kind in decode_batch(decode_request(body).batch).kinds]
            if kinds != [Kind.REGISTER]:
                self.batches.append(kinds)
            self.sent_ms.update(dict.fromkeys(kinds, self.link.core.clock()))
            if self.loses(group, kinds):
                return
        self._send(message, group, request, body)

    def cut_off_at(self, kind: Kind, count: int = 1, *, is_applied: bool = False) -> None:
        """Cut the client off when it sends its ``count``-th operation of this kind, which gets no response."""

        def loses(group: int, kinds: list[Kind]) -> bool:
            if kind not in kinds or self.count(kind) < count:
                return False
            self.loses = lambda *_: False
            self.link.pending_deliveries.append(self._cut_off)
            return not is_applied

        self.loses = loses

    def _cut_off(self) -> None:
        self.link.pending_deliveries.clear()
        self.link.cut_off()

    def count(self, kind: Kind) -> int:
        return sum(batch.count(kind) for batch in self.batches)

    def names_in(self, group: int, count: int) -> list[str]:
        names = (f"orders/{number}" for number in range(10 * count + 100))
        return [name for name in names if self.link.core.group_of(name).number == group][:count]

    def shift_clock(self, seconds: float) -> None:
        wall_ms = self.link.wall_ms
        self.link.wall_ms = lambda: wall_ms() + seconds * 1000


async def in_use(client: holdfast.Client) -> list[str]:
    return sorted([info.name async for info in client.list() if info.held or info.waiters])
