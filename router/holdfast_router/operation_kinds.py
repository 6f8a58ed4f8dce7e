"""The router's handling of each operation kind that clients may send. Every new kind needs a row in this table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from holdfast.protocol.frames import FIRST_READ, Kind, MarkKind


class _Treatment(NamedTuple):
    needs_meta: bool = False
    """Whether the operation is new work, which is rejected while the router cannot reach the meta group. This is false
    for the operations that lock holders need, including REGISTER, which precedes a process's first write to a group."""
    takes_prefix: bool = False
    """Whether the operation takes a name prefix instead of a lock name. A prefix does not map to a slot."""
    scans_rows: bool = False
    """Whether the result's token field holds the number of scanned rows and slots, for which the tenant is charged."""
    is_private: bool = False
    """Whether only the client that the read names may perform it. Other reads do not verify the client number."""


_KINDS: Final = {
    Kind.REGISTER: _Treatment(),
    Kind.OPEN: _Treatment(needs_meta=True),
    Kind.ACQUIRE: _Treatment(needs_meta=True),
    Kind.RELEASE: _Treatment(),
    Kind.SETTLE: _Treatment(),
    Kind.RENEW: _Treatment(),
    Kind.KEEPALIVE: _Treatment(),
    Kind.CANCEL: _Treatment(),
    Kind.FORCE: _Treatment(needs_meta=True),
    Kind.END: _Treatment(),
    Kind.MARK: _Treatment(needs_meta=True),
    Kind.WITHDRAW: _Treatment(),
    Kind.UNMARK: _Treatment(needs_meta=True),
    Kind.CLAIM: _Treatment(needs_meta=True, takes_prefix=True),
    Kind.PROCLAIM: _Treatment(),
    Kind.FINISH: _Treatment(),
    Kind.SEAL: _Treatment(),
    Kind.CREATE: _Treatment(needs_meta=True),
    Kind.UPDATE: _Treatment(),
    Kind.GET: _Treatment(),
    Kind.CHECK: _Treatment(),
    Kind.LIST: _Treatment(takes_prefix=True, scans_rows=True),
    Kind.HOLDS: _Treatment(scans_rows=True, is_private=True),
    Kind.TICKETS: _Treatment(is_private=True),
    Kind.SESSIONS: _Treatment(scans_rows=True),
    Kind.WAITERS: _Treatment(scans_rows=True),
    Kind.HISTORY: _Treatment(scans_rows=True),
    Kind.CONTENDED: _Treatment(takes_prefix=True, scans_rows=True),
}

# These sets are byte strings because batches store their operation kinds as bytes.
WRITES: Final = bytes(kind for kind in _KINDS if kind < FIRST_READ)
READS: Final = bytes(kind for kind in _KINDS if kind >= FIRST_READ)
_WITHOUT_META: Final = bytes(kind for kind, treatment in _KINDS.items() if not treatment.needs_meta)
PREFIX_KINDS: Final = bytes(kind for kind, treatment in _KINDS.items() if treatment.takes_prefix)
SCANNING_KINDS: Final = bytes(kind for kind, treatment in _KINDS.items() if treatment.scans_rows)
PRIVATE_READS: Final = bytes(kind for kind, treatment in _KINDS.items() if treatment.is_private)


def has_new_work(kinds: bytes, leases: Sequence[int]) -> bool:
    """Return whether a batch with these columns needs the meta group.

    The mark of a time window does not, because it is how a holder records a finished run without FINISH.
    """
    return any(
        kind not in _WITHOUT_META and (kind, lease) != (Kind.MARK, MarkKind.WINDOW)
        for kind, lease in zip(kinds, leases, strict=False)
    )
