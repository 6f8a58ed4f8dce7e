"""Decides which processes keep their locks when an API key is revoked or expires.

A lock cannot leave the link that acquired it. That link therefore reconnects with the key to which one of its processes
has changed. Its other processes have shown no valid key, so the agent stops serving them, as a router would.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from holdfast._transport.dialer import WAIT_GRACE_S

from .core import Process
from .upstream import KeyLink


def apply_revocations(
    links: Collection[KeyLink], processes: Iterable[Process], has_key_file: Callable[[Process], bool]
) -> None:
    """Give each revoked link a successor, and bar the processes that have only revoked keys."""
    keys = {link.upstream: link.keys for link in links}
    is_any_revoked = any(each.revocation is not None for each in keys.values())
    for process in processes:
        if not is_any_revoked:
            process.set_revocation(None)
            continue
        own = keys[process.upstream]
        used = {keys[lock.upstream] for lock in (*process.held.values(), *process.asked.values())}
        if own.revocation is None:
            for earlier in used - {own}:
                earlier.successor = own.key
        revocation = None if any(each.revocation is None for each in used) else own.revocation
        process.set_revocation(revocation)
        grace_ms = WAIT_GRACE_S * 1000 if has_key_file(process) else 0.0
        if revocation is not None and process.upstream.core.clock() >= own.revoked_ms + grace_ms:
            process.fail_waits(revocation)
