"""The state that all processes with one API key share, and the responses that the agent sends them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, Protocol

from holdfast._client.negative_cache import NegativeCache
from holdfast.core.agent.refusals import lock_refusal_of
from holdfast.core.call import Call, NullWaiter
from holdfast.core.client import ClientCore
from holdfast.core.local_refusals import failure_cause
from holdfast.core.trace import TraceContext
from holdfast.errors import ClientClosed, HoldfastError, OutcomeUnknown, Unavailable
from holdfast_common.protocol.agent import IDLE_LOCKS, AgentMsg, Granted, Held
from holdfast_common.protocol.frames import Kind, Options, encode
from holdfast_common.protocol.messages import Msg, Welcome

from .idle import IdleLocks
from .pending import PendingByGroup
from .saved import SavedKey, SavedRelease
from .tracing import OpenSpan

_HELD: Final = int(AgentMsg.HELD)
_DONE: Final = int(AgentMsg.DONE)
_REFUSED: Final = int(Msg.REFUSED)


class Outlet(Protocol):
    """A connection to a process."""

    def send(self, kind: int, group: int, request_id: int, body: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class Settings:
    idle_locks: int = IDLE_LOCKS
    """The maximum number of idle locks kept per API key. 0 disables delegation."""
    max_hold_ms: int = 0
    """The longest time for which a lock is renewed without a sign of life from its process, or 0 for no limit."""


DEFAULTS: Final = Settings()


class Upstream:
    """The agent's client for one API key, and the state that all processes with that key share."""

    def __init__(self, core: ClientCore, settings: Settings = DEFAULTS) -> None:
        self.core = core
        self.settings = settings
        self.idle_locks = IdleLocks(core, settings.idle_locks)
        self.cache = NegativeCache(core)
        self.refusal: HoldfastError | None = None
        """The error with which the service rejects the API key, if it does."""
        self.tenant_id = ""
        """The id of the key's tenant, or an empty string if the router has not sent it."""
        self.pending_reads: dict[Reply, str] = {}
        """The reads that are waiting for the service, each with its lock name."""
        self.reads_by_group = PendingByGroup()
        self.adopted_grants: set[tuple[str, int]] = set()
        """The name and token of each lock that a process has reclaimed from a previous agent."""
        self.unsent_releases: dict[tuple[str, int], Callable[[], None] | None] = {}
        """The name and token of each reclaimed lock whose release waits for its CHECK, and what a shutdown calls."""
        self._releases: dict[SavedRelease, None] = {}
        self.grant_count = 0
        self.local_grant_count = 0
        """The number of locks granted locally, without a request to the service."""
        self.operations = 0
        self.batched_operations = 0
        """The number of operations whose response arrived in the same message as another one."""
        self.event_counts: Counter[str] = Counter()
        """Event counts for metrics. A key is the metric name, optionally followed by a dot and a label value."""
        self._last_response_ms = 0.0
        self._last_was_unbatched = False
        self.throttle_scan_ms = -inf
        """The last time at which the agent looked for processes whose requests are throttled."""
        self.has_throttle_listener = False
        """Whether the agent receives this client's rejections by rate limits."""
        self.is_stopping = False
        """Whether the agent is shutting down. Its clients then fail their requests, and the locks look released
        although their processes still hold them. Neither is reported: the processes turn to the next agent."""

    def counts(self) -> dict[str, int]:
        """Return the counts since the agent started.

        ``merged`` counts batched operations, and ``granted_here`` the grants that needed no request to the service.
        """
        return {
            "operations": self.operations,
            "merged": self.batched_operations,
            "granted": self.grant_count,
            "granted_here": self.local_grant_count,
            "recalls": self.idle_locks.recalls,
        }

    def check_acquire(self, name: str, options: Options | None) -> None:
        """Raise an error if the service would reject this acquire because of its API key."""
        if self.refusal is not None:
            raise copy(self.refusal)
        self.core.check_acquire(name, options)

    def is_cached_free(self, name: str) -> bool:
        """Return whether the negative cache shows the lock as free. Return False if the API key has been rejected."""
        return self.idle_locks.is_key_accepted and self.cache.is_cached_free(name)

    def release_when_due(self, release: SavedRelease) -> None:
        self._releases[release] = None
        self.core.after(release.due_ms - self.core.clock(), partial(self._release, release))

    def _release(self, release: SavedRelease) -> None:
        self._releases.pop(release, None)
        Call(self.core, NullWaiter(), int(Kind.RELEASE), release.name, release.token)

    @property
    def can_save(self) -> bool:
        """Whether the client's state can be saved. Retries with a rejected API key are ignored, as they never
        finish."""
        return (
            self.core.can_save
            and not self.pending_reads
            and not (self.core.pending_retries and self.idle_locks.is_key_accepted)
        )

    def save(self, key: str, welcome: Welcome | None) -> SavedKey:
        counts = {**self.counts(), **self.event_counts}
        return SavedKey(key, welcome, self.core.save(), self.idle_locks.save(), counts, tuple(self._releases))

    def resume(self, saved: SavedKey) -> None:
        """Restore the state of the previous run. Call this before resuming the processes."""
        self.core.resume(saved.client)
        if saved.welcome is not None:
            # Requests may arrive before a router is connected, and one forbidden name would fail their whole batch.
            self.core.set_permissions(saved.welcome.role, saved.welcome.prefix)
            self.tenant_id = saved.welcome.tenant_id
        self.idle_locks.resume(saved.idle)
        for release in saved.releases:
            self.release_when_due(release)
        counts = saved.counts
        self.operations, self.batched_operations = counts["operations"], counts["merged"]
        self.grant_count, self.local_grant_count = counts["granted"], counts["granted_here"]
        self.idle_locks.recalls = counts.get("recalls", 0)
        self.event_counts.update({name: counts[name] for name in counts.keys() - self.counts().keys()})

    def count_operation(self) -> None:
        """Count a completed operation. Operations that complete at the same ``now_ms`` arrived in the same message."""
        self.operations += 1
        if self.core.now_ms != self._last_response_ms:
            self._last_response_ms, self._last_was_unbatched = self.core.now_ms, True
        else:
            self.batched_operations += 2 if self._last_was_unbatched else 1
            self._last_was_unbatched = False


class Reply:
    """A pending response to a process. When used as a waiter, it sends DONE on success and REFUSED on failure."""

    __slots__ = ("arrived_ms", "outlet", "request_id", "span", "trace", "upstream")

    def __init__(self, outlet: Outlet, request_id: int, upstream: Upstream) -> None:
        self.outlet = outlet
        self.request_id = request_id
        self.upstream = upstream
        self.arrived_ms = upstream.core.clock()
        self.trace: TraceContext | None = None
        """The trace context to send to the service, if the request is sampled."""
        self.span: OpenSpan | None = None

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        self.upstream.count_operation()
        self.outlet.send(_DONE, 0, self.request_id, b"")
        if self.span is not None:
            self.span.end()

    def set_exception(self, exception: BaseException, /) -> None:
        assert isinstance(exception, HoldfastError)
        if self.upstream.is_stopping and isinstance(exception, ClientClosed | OutcomeUnknown):
            return
        if isinstance(exception, Unavailable) and self.upstream.refusal is not None:
            # No router was available because the API key has been rejected, so report that instead.
            definite, exception = exception.definite, copy(self.upstream.refusal)
            exception.definite = definite
        self.upstream.core.local_refusals.add(self.upstream.core, failure_cause(exception))
        self.outlet.send(_REFUSED, 0, self.request_id, encode(lock_refusal_of(exception)))
        if self.span is not None:
            self.span.end(exception)

    def send_local_done(self) -> None:
        """Send DONE for a request that the agent handled without contacting the service."""
        self.outlet.send(_DONE, 0, self.request_id, b"")
        if self.span is not None:
            self.span.end(local=True)

    def send_held(self, token: int, until_ms: float, quiet_until_ms: float | None = None) -> float:
        """Send HELD, and return the latest time until which the process may rely on the lock.

        The process's own deadline is earlier, because it counts the remaining time from just before it sent the
        request. ``quiet_until_ms`` is None unless this is a grant on a connection that has asked for quiet grants.
        """
        remaining_ms = max(int(until_ms - self.arrived_ms), 0)
        if quiet_until_ms is None:
            held = Held(token, remaining_ms)
        else:
            held = Granted(token, remaining_ms, max(int(quiet_until_ms - self.arrived_ms), 0))
        self.outlet.send(_HELD, 0, self.request_id, encode(held))
        if self.span is not None:
            self.span.end(token=token)
        return self.arrived_ms + remaining_ms
