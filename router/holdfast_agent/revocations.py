"""Decides which processes keep their locks when an API key is revoked or expires.

A lock stays with the transport that acquired it. That transport therefore reconnects with a key to which one of its
processes has changed. Its other processes have shown no valid key, so the agent stops serving them, as a router would.

If no such key may use all the names, as when a shared key is split by prefixes, each lock moves to its process's key
instead. That is done before the revocation if possible, while the old transport can still leave the lock in good order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from holdfast._transport.dialer import WAIT_GRACE_S

from .core import Process
from .upstream import KeyTransport


def apply_revocations(
    transports: Collection[KeyTransport], processes: Iterable[Process], has_key_file: Callable[[Process], bool]
) -> None:
    """Move the locks that their transport cannot keep, and stop serving the processes that have only revoked keys."""
    by_upstream = {transport.upstream: transport for transport in transports}
    revoked = {transport for transport in transports if transport.keys.revocation_error is not None}
    if not revoked and all(len(transport.successors) < 2 for transport in transports):
        for process in processes:
            process.set_revocation(None)
        return
    split = {
        each.upstream
        for each in transports
        if (each in revoked or len(each.successors) > 1) and not each.replacement_key()
    }
    for process in processes:
        current, own = by_upstream[process.upstream], [*process.held.values(), *process.acquiring.values()]
        if current not in revoked:
            for lock in own:
                if lock.upstream in split and lock.upstream is not process.upstream and current.may_acquire(lock.name):
                    lock.move_to_current_key()
        is_served = any(by_upstream[lock.upstream] not in revoked for lock in own)
        revocation = None if is_served else current.keys.revocation_error
        process.set_revocation(revocation)
        grace_ms = WAIT_GRACE_S * 1000 if has_key_file(process) else 0.0
        if revocation is not None and process.upstream.core.clock() >= current.keys.revoked_ms + grace_ms:
            process.fail_waits(revocation)
