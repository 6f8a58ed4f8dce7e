"""Describes which routers the console's stats cover, and limits how often a tenant makes all routers work."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from typing import Any, Final

from msgspec import Struct

from holdfast_common.protocol.errors import Throttled
from holdfast_common.protocol.relay import RouterState
from holdfast_common.protocol.tenants import OPERATOR

from ..admission.limiter import TokenBucket
from ..peers import Gathered, Peers

QUERIES_PER_S: Final = 20
QUERIES_BURST: Final = 100
"""The limits on a tenant's console requests that go to all routers. They are separate from the limit on administrative
requests, so that open pages cannot keep a small tenant from revoking a key."""
ROWS_PER_QUERY: Final = 100
"""The number of rows that a router may scan for the cost of one request."""
BUCKETS_KEPT: Final = 1000
SHOWN_IDENTITY_CHARS: Final = 6


class Coverage(Struct, frozen=True):
    """The routers from which a result comes."""

    responded: int
    missing: int
    """The number of routers that are down or did not respond in time."""
    names: list[str]
    """The names of the missing routers, as far as they are known. Only the operator sees them."""


class Routers:
    """The cluster's routers, as the console counts and names them, and the tenants' budgets for querying them."""

    def __init__(self, peers: Peers, clock: Callable[[], float]) -> None:
        self.peers = peers
        self._clock = clock
        self._buckets: dict[int, TokenBucket] = {}

    def own_name(self, operator: bool) -> str:
        """Return the name by which a caller knows this router. Tenants do not see the addresses of servers."""
        router = self.peers.own_record
        return self.peers.name_of(router) if operator else router.identity[:SHOWN_IDENTITY_CHARS]

    def coverage(self, gathered: Gathered[Any], operator: bool) -> Coverage:
        """Count the routers that did and did not respond to a query. Only the operator gets the missing names."""
        names = [self.peers.name_of(router) for router in gathered.missing if operator]
        return Coverage(len(gathered.responses), len(gathered.missing), names)

    def history_coverage(self, operator: bool) -> Coverage:
        """Count the routers that do and do not report to the history at present."""
        others = self.peers.others()
        silent = [each for each in others if each.state is not RouterState.UP]
        names = [self.peers.name_of(router) for router in silent if operator]
        return Coverage(1 + len(others) - len(silent), len(silent), names)

    def charge(self, tenant: int) -> None:
        """Count one query to all routers, or raise :class:`Throttled`. The operator is exempt."""
        if tenant == OPERATOR:
            return
        now = self._clock()
        if tenant not in self._buckets:
            if len(self._buckets) >= BUCKETS_KEPT:
                self._buckets = {other: each for other, each in self._buckets.items() if each.full_after_s(now) > 0}
            self._buckets[tenant] = TokenBucket(QUERIES_PER_S, QUERIES_BURST, now)
        if not self._buckets[tenant].take(1, now):
            text = f"the console accepts {QUERIES_PER_S} requests per second from a tenant: close some of its pages"
            raise Throttled(text, ceil(1000 / QUERIES_PER_S), "administration", QUERIES_PER_S)

    def charge_rows(self, tenant: int, rows: int) -> None:
        """Charge a tenant for the rows that its query has scanned. The cost delays its next queries."""
        if tenant in self._buckets:
            self._buckets[tenant].charge(min(rows // ROWS_PER_QUERY, QUERIES_BURST // 2), self._clock())
