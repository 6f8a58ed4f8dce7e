"""Records of request ids, which are kept after the requests' holds and waiters have ended
(``docs/internals/protocol.md``, Request ids)."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b
from typing import NamedTuple

from holdfast.protocol import limits


class PastRequest(NamedTuple):
    key: bytes
    """A digest of the request id and the lock name. Using a digest keeps the size of a record independent of the name's
    length."""
    when: int
    is_steal: bool
    has_robbed: bool
    """Whether an attempt of the request has already stolen the lock from a holder."""
    token: int
    """The token of the request's hold if that hold has ended, otherwise 0. For a change, the token of its response."""
    status: int | None = None
    """The status of the response to a change, such as an offer. It is None for an acquire."""
    slot: int = 0
    """The slot of the lock name. The record moves with that slot."""

    def has_expired(self, clock: int) -> bool:
        return clock >= self.when + limits.REQUEST_ID_MS


RequestIndex = dict[int, dict[tuple[int, bytes], PastRequest]]
"""The records of all tenants in a group, by slot and then by (tenant, key)."""


class RequestIds:
    """The recent request ids of one tenant. Steals, other acquires and changes are stored separately, so that they
    cannot evict each other."""

    __slots__ = ("_changes", "_index", "_others", "_steals", "_tenant")

    def __init__(self, tenant: int, index: RequestIndex) -> None:
        self._tenant = tenant
        self._index = index
        self._steals: OrderedDict[bytes, PastRequest] = OrderedDict()
        self._others: OrderedDict[bytes, PastRequest] = OrderedDict()
        self._changes: OrderedDict[bytes, PastRequest] = OrderedDict()

    def find(self, request: bytes, name: str, clock: int) -> PastRequest | None:
        return self._find(_key(request, name), clock)

    def note_steal(self, request: bytes, slot: int, name: str, clock: int, has_robbed: bool) -> None:
        key = _key(request, name)
        past = self._find(key, clock)
        self.add(PastRequest(key, clock, True, has_robbed or (past is not None and past.has_robbed), 0, None, slot))

    def note_end(self, request: bytes, slot: int, name: str, clock: int, token: int) -> None:
        key = _key(request, name)
        past = self._find(key, clock) or PastRequest(key, clock, False, False, 0)
        self.add(PastRequest(key, clock, past.is_steal, past.has_robbed, token, None, slot))

    def note_change(self, request: bytes, slot: int, subject: str, clock: int, status: int, token: int) -> None:
        """Record the response to a change. ``subject`` must not be a valid lock name."""
        self.add(PastRequest(_key(request, subject), clock, False, False, token, status, slot))

    def add(self, past: PastRequest) -> None:
        self.remove(past.key)
        records = self._changes if past.status is not None else self._steals if past.is_steal else self._others
        records[past.key] = past
        self._index.setdefault(past.slot, {})[self._tenant, past.key] = past
        if len(records) > limits.REQUEST_IDS_MAX:
            self.remove(next(iter(records)))

    def remove(self, key: bytes) -> None:
        past = self._steals.pop(key, None) or self._others.pop(key, None) or self._changes.pop(key, None)
        if past is not None:
            in_slot = self._index[past.slot]
            del in_slot[self._tenant, key]
            if not in_slot:
                del self._index[past.slot]

    def remove_expired(self, clock: int) -> None:
        for past in self.records():
            if past.has_expired(clock):
                self.remove(past.key)

    def records(self) -> list[PastRequest]:
        """Return all records in an order from which :meth:`add` rebuilds the same state."""
        return [*self._steals.values(), *self._others.values(), *self._changes.values()]

    def _find(self, key: bytes, clock: int) -> PastRequest | None:
        past = self._steals.get(key) or self._others.get(key) or self._changes.get(key)
        return past if past is not None and not past.has_expired(clock) else None


def _key(request: bytes, name: str) -> bytes:
    return blake2b(request + name.encode(), digest_size=16).digest()
