"""Handles GET requests from processes. All processes with the same API key share one negative cache.

Processes cache nothing themselves, so a stopped process cannot delay another client's acquire. Cache entries are not
saved across a reload, because they expire in about the time that a reload takes.
"""

from __future__ import annotations

from typing import Any, Final

from holdfast.core.call import Call, NullWaiter
from holdfast.core.refusals import refusal
from holdfast.errors import Overloaded
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import Kind, LockView, Status, encode

from .key_client import Reply

READS_MAX: Final = 10_000
"""The maximum number of reads per API key and shard group that may wait for the service at a time."""
_SEEN: Final = int(AgentMsg.SEEN)


def get(name: str, reply: Reply) -> None:
    """Respond with the holders of a lock, from the negative cache if possible. Raise an error if the read is
    rejected."""
    upstream = reply.upstream
    upstream.check_acquire(name, None)  # A cache entry delays other clients, so it needs the same permission as a lock.
    if upstream.is_cached_free(name):
        upstream.event_counts["cache_reads.hit"] += 1
        _send_view(reply, LockView(name, 0, 0, []))
        return
    reads = upstream.pending_reads
    if len(reads) >= READS_MAX and not upstream.reads_by_group.admit(upstream.core, name, reads.values(), READS_MAX):
        raise Overloaded(f"too many pending reads for this API key in one group (limit: {READS_MAX})", 1000)
    upstream.event_counts["cache_reads.miss"] += 1
    reads[reply] = name
    # An idle lock does not prove that the name is free, because it can be broken while this agent is disconnected. It
    # would also prevent the service from granting a cache entry.
    upstream.idle_locks.release(name)
    upstream.cache.request_entry(name, _CacheFillWaiter(name, reply))


def _send_view(reply: Reply, view: object) -> None:
    """Respond to a process's GET with the state of the lock, which is sent as a SEEN message."""
    reply.upstream.pending_reads.pop(reply, None)
    reply.outlet.send(_SEEN, 0, reply.request_id, encode(view))


class _ReadWaiter(NullWaiter):
    def __init__(self, name: str, reply: Reply) -> None:
        self._name = name
        self._reply = reply

    def done(self) -> bool:
        return self._reply not in self._reply.upstream.pending_reads

    def set_exception(self, exception: BaseException, /) -> None:
        self._reply.upstream.pending_reads.pop(self._reply, None)
        self._reply.set_exception(exception)


class _CacheFillWaiter(_ReadWaiter):
    """The waiter for a request that adds a "not held" entry to the negative cache."""

    def set_result(self, result: Any, /) -> None:
        name, reply = self._name, self._reply
        if reply.upstream.is_cached_free(name):
            _send_view(reply, LockView(name, 0, 0, []))
        else:
            # Send a separate GET for each read: a shared response could be older than this request.
            Call(reply.upstream.core, _GetWaiter(name, reply), int(Kind.GET), name)


class _GetWaiter(_ReadWaiter):
    """The waiter for a GET that was forwarded to the service."""

    def set_result(self, result: Any, /) -> None:
        status, _, detail = result
        if status == Status.OK:
            _send_view(self._reply, detail)
        else:
            self.set_exception(refusal(status, detail, self._name, None))
