"""Shares each tenant's rate and operations in flight between routers by demand, without Redis (ADR 13).

Each router's bucket earns an equal share of the rate, and tokens are created nowhere else. A router whose bucket is
empty borrows tokens from the buckets of the others. A lost message can therefore destroy tokens, but never create any.
Tenants that stay within a router's equal share cause no messages and have no state here.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from msgspec import Struct

from holdfast.protocol.relay import RouterState
from holdfast.protocol.tenants import Quotas

from ..peers import Notice, Peers
from .decision import LATER, RATE, Decided, Decision, Denied, Later, RateLimitStatus
from .limiter import SLACK_S, LocalLimiter, TokenBucket
from .rate_tokens import WAITING_MAX

LOAN_S: Final = 0.25
"""The time after a request within which its tokens must arrive. Later tokens are discarded, so that delayed messages
cannot add up to a second burst."""
ROUND_S: Final = 0.1
"""The time for which a router waits for the responses to a request. A batch waits for at most two such rounds."""
GAP_S: Final = 0.0025
"""The minimum interval between a router's requests, for each router that receives them."""
PAUSE_S_MIN: Final = 0.02
"""The minimum time for which a tenant's batches are rejected without a request after the lenders had too few tokens."""
ROOM_S: Final = 0.05
"""A borrower leaves room in its bucket for the tokens that it earns in this time."""
MEASURE_S: Final = 0.5
"""The interval over which a lender measures its own use."""
KEPT_S: Final = 2.0
"""The time after the last request for a tenant at which its state is dropped."""
CLAIM_S: Final = 1.0
"""The time for which a claim on operations in flight is valid. A router repeats its claim after half of this time."""


class Request(Struct, array_like=True, frozen=True):
    sent_at: float
    """The time on the borrower's clock, which the response repeats."""
    tokens: dict[int, float]
    """The tokens that the borrower wants from each lender, by tenant."""


class Loan(Struct, array_like=True, frozen=True):
    tokens: float
    left: float
    """The tokens that the lender could lend in addition."""
    spare_rate: float
    """The tokens per second that the borrower can expect from this lender."""


class Response(Struct, array_like=True, frozen=True):
    sent_at: float
    loans: dict[int, Loan]


REQUEST: Final = Notice("rates.request", Request)
RESPONSE: Final = Notice("rates.response", Response)
CLAIM: Final = Notice("rates.in_flight", int)
"""The sender needs more than its equal share of this tenant's operations in flight."""


class _Account:
    """The state of a tenant for which this router borrows or lends."""

    def __init__(self, quotas: Quotas, taken: int, now: float) -> None:
        self.quotas = quotas
        self.active_at = now
        # As a borrower.
        self.waiting: deque[tuple[int, Decided, float]] = deque()
        """The size, the callback and the arrival time of each batch that waits for tokens."""
        self.loans: dict[str, Loan] = {}
        """The responses to the latest request, by lender."""
        self.spare_rate = self.left = 0.0
        self.givers = 0
        """The number of lenders that had tokens to spare in the last complete round."""
        self.counted_at = -inf
        self.paused_until = self.lends_from = -inf
        # As a lender.
        self.borrowers: dict[str, float] = {}
        self.own_rate = 0.0
        self._taken, self._measured_at = taken, now
        self.unreported = 0.0

    def measure(self, taken: int, now: float) -> None:
        """Update the rate at which the tenant uses this router. An increase counts at once."""
        elapsed_s = now - self._measured_at
        rate = max(taken - self._taken, 0) / max(elapsed_s, MEASURE_S)
        if elapsed_s >= MEASURE_S:
            self.own_rate, self._taken, self._measured_at = rate, taken, now
        else:
            self.own_rate = max(self.own_rate, rate)

    def count(self, now: float) -> None:
        """Sum up the responses of a round that has ended."""
        loans, self.loans = self.loans.values(), {}
        self.spare_rate = sum(loan.spare_rate for loan in loans)
        self.left = sum(loan.left for loan in loans)
        self.givers = sum(loan.spare_rate > 0 or loan.left > 0 for loan in loans)
        self.counted_at = now


class Sharing:
    """Borrows tokens for the buckets of ``local``, and lends their tokens to other routers."""

    def __init__(
        self,
        quotas: Mapping[int, Quotas],
        local: LocalLimiter,
        peers: Peers,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
    ) -> None:
        self._quotas = quotas
        self._local = local
        self._peers = peers
        self._clock = clock
        self._later = later
        self._counted = 1
        self._lenders: set[str] = set()
        self._silent: set[str] = set()
        """The lenders that have missed a round and not responded since. Rounds do not wait for them."""
        self._accounts: dict[int, _Account] = {}
        self._short: set[int] = set()
        """The tenants for the next request."""
        self._round: dict[int, _Account] = {}
        self._awaited: set[str] = set()
        self._sent_at = -inf
        self._timer: asyncio.TimerHandle | None = None
        """The timer that starts the next round, or ends the current one."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._claims: dict[int, dict[str, float]] = {}
        """The time of each router's last claim, including this router's, by tenant."""
        local.lenders = self
        peers.listen(REQUEST, self._lend)
        peers.listen(RESPONSE, self._receive)
        peers.listen(CLAIM, self._claimed)
        peers.on_change(self._recount)

    def follow(self, routers: int) -> None:
        """Set the number of routers that the meta group's leader counts."""
        self._counted = routers
        self._recount()

    def _recount(self) -> None:
        running = [each for each in self._peers.others() if each.state is RouterState.UP]
        self._lenders = {each.identity for each in running if each.is_peer}
        self._silent &= self._lenders
        # Nodes of 0.4.0 list no routers, and the leader does not count a router that reaches only other nodes.
        self._local.follow(max(self._counted, len(running) + 1))

    def close(self) -> None:
        """Stop borrowing, and decide on the batches that are still waiting."""
        self._local.lenders = None
        for timer in (self._timer, self._sweeper):
            if timer is not None:
                timer.cancel()
        self._round = {}
        for tenant, account in list(self._accounts.items()):
            self._reject(tenant, account, inf)

    # Borrowing.

    def borrow(self, tenant: int, quotas: Quotas, operations: int) -> Decision | Later:
        """Decide on a batch for which the bucket has no token. If the result is :data:`LATER`, call :meth:`wait`."""
        now = self._clock()
        if not self._lenders:
            return Denied(
                RATE, quotas.rate, self._local.bucket(tenant, quotas, now).book_retry_after_s(operations, now)
            )
        account = self._account(tenant, quotas, now)
        if now < account.paused_until or len(account.waiting) >= WAITING_MAX:
            return self._deny(tenant, account, operations, now)
        return LATER

    def wait(self, tenant: int, operations: int, decided: Decided) -> None:
        self._accounts[tenant].waiting.append((operations, decided, self._clock()))
        self._want(tenant)

    def overdrawn(self, tenant: int, quotas: Quotas) -> None:
        """Borrow tokens to pay for operations that are never rejected."""
        now = self._clock()
        if self._lenders and now >= self._account(tenant, quotas, now).paused_until:
            self._want(tenant)

    def _want(self, tenant: int) -> None:
        self._short.add(tenant)
        if self._timer is None:
            delay_s = self._sent_at + GAP_S * max(len(self._lenders), 1) - self._clock()
            self._timer = self._later(max(delay_s, 0.0), self._request)

    def _request(self) -> None:
        now = self._sent_at = self._clock()
        self._round = {tenant: self._accounts[tenant] for tenant in self._short if tenant in self._accounts}
        self._short.clear()
        wanted: dict[int, float] = {}
        for tenant, account in self._round.items():
            bucket = self._bucket(tenant, account, now)
            missing = sum(each[0] for each in account.waiting) + bucket.burst - ROOM_S * bucket.rate - bucket.tokens
            wanted[tenant] = max(missing, 0.0) / (account.givers or len(self._lenders) or 1)
            account.lends_from = now + LOAN_S
        self._awaited = self._lenders - self._silent or set(self._lenders)
        self._timer = self._later(ROUND_S, self._end_round)
        self._peers.publish(REQUEST, Request(now, wanted))

    def _receive(self, lender: str, response: Response) -> None:
        now = self._clock()
        if now - response.sent_at > LOAN_S:
            return
        self._silent.discard(lender)
        for tenant, loan in response.loans.items():
            if (account := self._accounts.get(tenant)) is not None:
                account.loans[lender] = loan
                if loan.tokens:
                    account.lends_from = now + LOAN_S
                self._admit(tenant, account, loan.tokens, now)
        if self._round and response.sent_at == self._sent_at:
            self._awaited.discard(lender)
            if not self._awaited:
                self._end_round()

    def _admit(self, tenant: int, account: _Account, tokens: float, now: float) -> None:
        """Add borrowed tokens to the bucket. Waiting batches take theirs before the bucket's capacity applies."""
        bucket = self._bucket(tenant, account, now)
        bucket.tokens += tokens
        admitted = []
        while account.waiting and bucket.take(account.waiting[0][0], now):
            admitted.append(account.waiting.popleft()[1])
        bucket.set(bucket.tokens, now)
        for decided in admitted:
            decided(None)

    def _end_round(self) -> None:
        assert self._timer is not None
        self._timer.cancel()
        now, ended = self._clock(), self._round
        self._timer, self._round = None, {}
        self._silent |= self._awaited
        for tenant, account in ended.items():
            account.count(now)
            self._admit(tenant, account, 0.0, now)
            bucket = self._bucket(tenant, account, now)
            missing = 1.0 - bucket.tokens
            if missing > 0 and account.left < min(missing, 1.0):
                pause_s = missing / (bucket.rate + account.spare_rate) if account.spare_rate else SLACK_S
                account.paused_until = now + min(max(pause_s, PAUSE_S_MIN), SLACK_S)
                self._short.discard(tenant)
                self._reject(tenant, account, inf)
            elif missing > 0:
                self._reject(tenant, account, now - ROUND_S)
                self._short.add(tenant)
        if self._short:
            self._want(next(iter(self._short)))

    def _reject(self, tenant: int, account: _Account, arrived_before: float) -> None:
        while account.waiting and account.waiting[0][2] < arrived_before:
            operations, decided, _ = account.waiting.popleft()
            decided(self._deny(tenant, account, operations, self._clock()))

    def _deny(self, tenant: int, account: _Account, operations: int, now: float) -> Denied:
        bucket = self._bucket(tenant, account, now)
        retry_after_s = bucket.book_retry_after_s(operations, now, account.spare_rate)
        if account.spare_rate:
            retry_after_s = max(retry_after_s, account.paused_until - now)
        return Denied(RATE, account.quotas.rate, retry_after_s)

    # Lending.

    def _lend(self, borrower: str, request: Request) -> None:
        now = self._clock()
        loans = {
            tenant: self._loan(borrower, tenant, quotas, tokens, now)
            for tenant, tokens in request.tokens.items()
            if (quotas := self._quotas.get(tenant)) is not None
        }
        self._peers.publish(RESPONSE, Response(request.sent_at, loans), to=borrower)

    def _loan(self, borrower: str, tenant: int, quotas: Quotas, wanted: float, now: float) -> Loan:
        account = self._account(tenant, quotas, now)
        bucket = self._bucket(tenant, account, now)
        account.measure(bucket.taken, now)
        if now < account.lends_from:
            return Loan(0.0, 0.0, 0.0)
        account.borrowers = {other: at for other, at in account.borrowers.items() if now - at < KEPT_S / 2}
        # The borrower has also used up its own share since its last request. Each lender reports a part of that.
        earned = bucket.rate * (now - account.borrowers.get(borrower, now)) / max(len(self._lenders), 1)
        account.borrowers[borrower] = now
        # A bucket holds at least one token even if its share of the burst is smaller. That extra part is not lent.
        kept = max(1.0 - quotas.burst / self._local.routers, 0.0)
        if account.own_rate:
            kept = 1.0 + min(account.own_rate, bucket.rate) * SLACK_S / 2
        spare = max(bucket.tokens - kept, 0.0)
        tokens = min(wanted, spare)
        bucket.tokens -= tokens
        whole, account.unreported = divmod(account.unreported + tokens + earned, 1.0)
        if whole:
            self._local.on_lent(tenant, quotas, int(whole))
        return Loan(tokens, spare - tokens, max(bucket.rate - account.own_rate, 0.0) / len(account.borrowers))

    # Operations in flight.

    def in_flight_max(self, tenant: int, quotas: Quotas) -> int:
        """Claim more than the equal share of a tenant's operations in flight, and return this router's limit.

        The routers that claim more divide the quota equally, except for the shares of routers that cannot take part.
        """
        if not self._lenders:
            return 0
        now, me = self._clock(), self._peers.me.identity
        claims = self._claims.get(tenant, {})
        if now - claims.get(me, -inf) >= CLAIM_S / 2:
            self._claim(tenant)
        claimants = sum(now - at < CLAIM_S for at in self._claims[tenant].values())
        return quotas.in_flight * (len(self._lenders) + 1) // (self._local.routers * claimants)

    def _claim(self, tenant: int) -> None:
        self._claimed(self._peers.me.identity, tenant)
        self._peers.publish(CLAIM, tenant)

    def _claimed(self, router: str, tenant: int) -> None:
        self._claims.setdefault(tenant, {})[router] = self._clock()
        self._sweep_later()

    # State.

    def rate_limit_status(self, tenant: int, quotas: Quotas, own: RateLimitStatus) -> RateLimitStatus:
        """Add the lenders' shares to this router's. Their buckets count as full unless they have reported less."""
        if not self._lenders:
            return own
        now, routers, lenders = self._clock(), self._local.routers, len(self._lenders)
        rate, burst = quotas.rate * (lenders + 1) / routers, max(quotas.burst * (lenders + 1) // routers, 1)
        theirs = quotas.burst * lenders / routers
        account = self._accounts.get(tenant)
        if account is not None and account.counted_at > -inf:
            theirs = min(account.left + account.spare_rate * (now - account.counted_at), theirs)
        remaining = min(max(self._local.bucket(tenant, quotas, now).tokens + theirs, 0.0), burst)
        return RateLimitStatus(rate, burst, int(remaining + 1e-6), (burst - remaining) / max(rate, 1e-3))

    def _account(self, tenant: int, quotas: Quotas, now: float) -> _Account:
        account = self._accounts.get(tenant)
        if account is None:
            account = self._accounts[tenant] = _Account(quotas, self._local.bucket(tenant, quotas, now).taken, now)
            self._local.widened.add(tenant)
            self._local.bucket(tenant, quotas, now)
            self._sweep_later()
        account.quotas, account.active_at = quotas, now
        return account

    def _bucket(self, tenant: int, account: _Account, now: float) -> TokenBucket:
        return self._local.bucket(tenant, self._quotas.get(tenant, account.quotas), now)

    def _sweep_later(self) -> None:
        if self._sweeper is None:
            self._sweeper = self._later(CLAIM_S / 2, self._sweep)

    def _sweep(self) -> None:
        now, self._sweeper = self._clock(), None
        for tenant, account in list(self._accounts.items()):
            if now - account.active_at >= KEPT_S and not account.waiting and tenant not in self._round:
                self._local.widened.discard(tenant)
                self._bucket(tenant, self._accounts.pop(tenant), now)
        # Operations for a slow group stay in flight for longer than a claim is valid.
        for tenant in self._local.above_share() & self._claims.keys():
            self._claim(tenant)
        self._claims = {
            tenant: valid
            for tenant, claims in self._claims.items()
            if (valid := {router: at for router, at in claims.items() if now - at < CLAIM_S})
        }
        if self._accounts or self._claims:
            self._sweep_later()
