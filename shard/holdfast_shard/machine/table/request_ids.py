"""Records of request ids, which are kept after the requests' holds and waiters have ended
(``docs/internals/protocol.md``, Request ids)."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b
from typing import Final, NamedTuple

from holdfast_common.protocol import limits

_NEVER: Final = 1 << 60


# Stored by position. Any change to the fields needs a new level.
class PastRequest(NamedTuple):
    key: bytes
    """A digest of the request id and the lock name. Using a digest keeps the size of a record independent of the name's
    length."""
    when: int
    is_steal: bool
    has_stolen: bool
    """Whether an attempt of the request has already stolen the lock from a holder."""
    token: int
    """The token of the request's hold if that hold has ended, otherwise 0. For a change, the token of its response."""
    status: int | None = None
    """The status of the response to a change, such as an offer. It is None for an acquire."""
    place: int = 0
    """The result of :func:`place_of` for the lock name or, below level 11, only its slot."""

    @property
    def slot(self) -> int:
        return self.place % limits.SLOTS

    @property
    def name_hash(self) -> int | None:
        """The hash with which the record moves, or None if it may belong to any name in its slot."""
        return self.place // limits.SLOTS - 1 if self.place >= limits.SLOTS else None

    def has_expired(self, clock: int) -> bool:
        return clock >= self.when + limits.REQUEST_ID_MS


def place_of(slot: int, name_hash: int | None) -> int:
    """Return one number for a slot and a hash. It takes the position that earlier levels have for the slot."""
    return slot if name_hash is None else (name_hash + 1) * limits.SLOTS + slot


RequestIndex = dict[int, dict[tuple[int, bytes], PastRequest]]
"""The records of all tenants in a group, by slot and then by (tenant, key)."""


class RequestIds:
    """The recent request ids of one tenant. Steals, other acquires and changes are stored separately, so that they
    cannot evict each other."""

    __slots__ = ("_acquires", "_changes", "_index", "_steals", "_tenant", "check_at")

    def __init__(self, tenant: int, index: RequestIndex) -> None:
        self._tenant = tenant
        self._index = index
        self.check_at = _NEVER
        """The time before which :meth:`remove_oldest_expired` would remove nothing, so that batches can skip it."""
        self._steals: OrderedDict[bytes, PastRequest] = OrderedDict()
        self._acquires: OrderedDict[bytes, PastRequest] = OrderedDict()
        self._changes: OrderedDict[bytes, PastRequest] = OrderedDict()

    def find(self, request_id: bytes, name: str, clock: int) -> PastRequest | None:
        return self._find(_key(request_id, name), clock)

    def note_steal(self, request_id: bytes, place: int, name: str, clock: int, has_stolen: bool) -> None:
        key = _key(request_id, name)
        record = self._find(key, clock)
        self.add(
            PastRequest(key, clock, True, has_stolen or (record is not None and record.has_stolen), 0, None, place)
        )

    def note_end(self, request_id: bytes, place: int, name: str, clock: int, token: int) -> None:
        key = _key(request_id, name)
        record = self._find(key, clock) or PastRequest(key, clock, False, False, 0)
        self.add(PastRequest(key, clock, record.is_steal, record.has_stolen, token, None, place))

    def note_change(self, request_id: bytes, place: int, subject: str, clock: int, status: int, token: int) -> None:
        """Record the response to a change. ``subject`` must not be a valid lock name."""
        self.add(PastRequest(_key(request_id, subject), clock, False, False, token, status, place))

    def add(self, record: PastRequest) -> None:
        self.remove(record.key)
        records = self._changes if record.status is not None else self._steals if record.is_steal else self._acquires
        records[record.key] = record
        self.check_at = min(self.check_at, record.when + limits.REQUEST_ID_MS)
        self._index.setdefault(record.slot, {})[self._tenant, record.key] = record
        if len(records) > limits.REQUEST_IDS_MAX:
            self.remove(next(iter(records)))

    def add_copy(self, record: PastRequest, clock: int) -> None:
        """Add a record from another group, unless this group has a later version. A request steals before its hold
        ends, and neither is undone."""
        own = self._find(record.key, clock)
        if own is None or (record.has_stolen, record.token, record.when) > (own.has_stolen, own.token, own.when):
            self.add(record)

    def remove(self, key: bytes) -> None:
        record = self._steals.pop(key, None) or self._acquires.pop(key, None) or self._changes.pop(key, None)
        if record is not None:
            self.check_at = 0  # The next record may be older, if it came from another group.
            in_slot = self._index[record.slot]
            del in_slot[self._tenant, key]
            if not in_slot:
                del self._index[record.slot]

    def remove_expired(self, clock: int) -> None:
        for record in self.records():
            if record.has_expired(clock):
                self.remove(record.key)
        for records in (self._steals, self._acquires, self._changes):
            if not records:
                records.clear()  # This frees its memory.

    def remove_oldest_expired(self, clock: int, count: int) -> None:
        """Remove up to ``count`` records of each kind, for as long as the oldest one has expired."""
        for records in (self._steals, self._acquires, self._changes):
            for _ in range(min(count, len(records))) if records else ():
                oldest = next(iter(records.values()))
                if not oldest.has_expired(clock):
                    break
                self.remove(oldest.key)
                if not records:
                    records.clear()
        firsts = [next(iter(each.values())) for each in (self._steals, self._acquires, self._changes) if each]
        self.check_at = min([first.when + limits.REQUEST_ID_MS for first in firsts], default=_NEVER)

    def count(self) -> int:
        return len(self._steals) + len(self._acquires) + len(self._changes)

    def records(self) -> list[PastRequest]:
        """Return all records in an order from which :meth:`add` rebuilds the same state."""
        return [*self._steals.values(), *self._acquires.values(), *self._changes.values()]

    def _find(self, key: bytes, clock: int) -> PastRequest | None:
        record = self._steals.get(key) or self._acquires.get(key) or self._changes.get(key)
        return record if record is not None and not record.has_expired(clock) else None


def _key(request_id: bytes, name: str) -> bytes:
    return blake2b(request_id + name.encode(), digest_size=16).digest()
