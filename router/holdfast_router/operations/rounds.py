"""Waits that their caller must repeat, so that a dead caller's waiters leave the queue (ADR 31).

An open connection does not show that a waiter is alive. A caller can therefore divide its wait into *rounds*. When a
round ends, the router ends the request and keeps its place in the queue for a few seconds. The caller repeats the
request through any router, and the group gives the place to that copy.

The *pass* of a round is a signed string, with which any router recognizes the repeat that is due.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from typing import Final

import msgspec

from holdfast.core.base_hold import WAITING
from holdfast.core.claim import ClaimHold
from holdfast.core.lock import Hold
from holdfast.errors import InvalidArgument, Rejected, VersionMismatch

from .signed_text import ROUND_PREFIX, RoundPass, TextSigner

ROUND_MS_MIN: Final = 15_000
"""A round lasts for the waiter's TTL, but at least for this time."""
PARKED_S: Final = 10.0
"""The time for which a place is kept after its round. With the round, that is less than twice the TTL or 30 s."""
PASS_EARLY_MS: Final = ROUND_MS_MIN // 2
PASS_LATE_MS: Final = 60_000
"""The times before and after the end of its round in which a pass is valid. They allow for the routers' clocks."""


def wait_id(request: bytes, operation: msgspec.Struct) -> bytes:
    """Return what a pass is good for: one operation with one request id."""
    return blake2b(msgspec.msgpack.encode((request, type(operation).__name__, operation)), digest_size=16).digest()


class RoundEnded(Rejected):
    """The request is still waiting, and its caller must repeat it."""

    def __init__(self, round_pass: str) -> None:
        super().__init__("the lock is not free yet: repeat the request to keep its place in the queue")
        self.round_pass = round_pass


class Round:
    """The part of a wait that one request covers."""

    def __init__(self, signer: TextSigner, tenant: int, wait: bytes, length_ms: int) -> None:
        self._signer, self._tenant = signer, tenant
        self._pass = RoundPass(wait, int(time.time() * 1000) + length_ms)
        self._loop = asyncio.get_running_loop()
        self._ends_at = self._loop.time() + length_ms / 1000
        self._timeout: asyncio.Timeout | None = None

    def signed_pass(self) -> str:
        return self._signer.sign(self._tenant, ROUND_PREFIX, self._pass)

    async def wait(self, hold: Hold, waiter: asyncio.Future[None]) -> None:
        """Wait until the acquire of ``hold`` has completed ``waiter``, or raise ``RoundEnded``."""
        await asyncio.wait((waiter,), timeout=self._ends_at - self._loop.time())
        if not waiter.done():
            _park(hold)
            raise RoundEnded(self.signed_pass())

    async def run(self, steps: Awaitable[None]) -> None:
        """Run steps that can be cancelled at any time and pass their holds to :meth:`abandon`, or raise
        ``RoundEnded``."""
        try:
            async with asyncio.timeout_at(self._ends_at) as self._timeout:
                await steps
        except TimeoutError:
            raise RoundEnded(self.signed_pass()) from None

    def abandon(self, hold: Hold) -> None:
        if self._timeout is not None and self._timeout.expired():
            _park(hold)
        else:
            hold.cancel_or_release()


def _park(hold: Hold) -> None:
    if hold.state is WAITING:
        hold.stop_retrying(_ParkedWaiter(hold))
    else:
        hold.cancel_or_release()


class _ParkedWaiter:
    """Receives the outcome of a queued acquire between two rounds. It usually learns that a repeat has taken over."""

    def __init__(self, hold: Hold) -> None:
        self._hold = hold
        self._timer = asyncio.get_running_loop().call_later(PARKED_S, hold.cancel_or_release)

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        self._timer.cancel()
        if isinstance(self._hold, ClaimHold):  # No repeat can find this grant, and the claim may have several.
            self._hold.cancel_or_release()
        else:
            self._hold.disown()  # The repeat gets the grant by its request id. Otherwise the lease expires.

    def set_exception(self, exception: BaseException, /) -> None:
        self._timer.cancel()


class Rounds:
    """Starts rounds, and recognizes the repeats that are due.

    ``groups_keep_places`` returns whether the cluster's level lets a repeat take over its place.
    """

    def __init__(self, signer: TextSigner, groups_keep_places: Callable[[], bool]) -> None:
        self._signer = signer
        self._groups_keep_places = groups_keep_places
        self._redeemed: OrderedDict[bytes, tuple[int, float]] = OrderedDict()
        """For each wait, the end of the last round whose pass was used at this router, and the time after which that
        pass is certainly invalid."""

    def start(self, tenant: int, wait: bytes, ttl_ms: int, wait_left_ms: int) -> Round | None:
        """Return the round of a request, or None if the request covers the rest of its wait."""
        length_ms = max(ttl_ms, ROUND_MS_MIN)
        if wait_left_ms <= length_ms or not self._groups_keep_places():
            return None
        return Round(self._signer, tenant, wait, length_ms)

    def redeem(self, tenant: int, wait: bytes, signed_pass: str) -> bool:
        """Return whether a repeat is due. It is not without a pass, or if the wait was repeated here in that round."""
        if not signed_pass:
            if not self._groups_keep_places():  # The repeat would send a request that still waits to the back.
                raise VersionMismatch("a wait can be repeated only from level 11: run 'holdfast upgrade'")
            return False
        round_pass = self._signer.verify(tenant, ROUND_PREFIX, signed_pass, RoundPass)
        if round_pass.wait != wait:
            raise InvalidArgument("this pass belongs to another request: repeat the body and the Idempotency-Key")
        now, used = asyncio.get_running_loop().time(), self._redeemed
        while used and next(iter(used.values()))[1] <= now:
            used.popitem(last=False)
        # Each copy of a request gets a pass of its own, but their rounds end at about the same time.
        is_used = wait in used and round_pass.ends_at_ms < used[wait][0] + ROUND_MS_MIN - PASS_EARLY_MS
        if is_used or not -PASS_EARLY_MS <= time.time() * 1000 - round_pass.ends_at_ms <= PASS_LATE_MS:
            return False
        used[wait] = round_pass.ends_at_ms, now + (PASS_EARLY_MS + PASS_LATE_MS) / 1000
        used.move_to_end(wait)
        return True
