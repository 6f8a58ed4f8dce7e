"""CREATE and UPDATE in the reference model (``docs/internals/locks.md``, Redis keys)."""

from __future__ import annotations

from math import inf

from holdfast_common.protocol.frames import Mode, Reason, Status
from holdfast_common.protocol.limits import KEY_TTL_MS_MAX, KEY_VALUE_SHOWN_MAX, TTL_MS_MAX
from holdfast_common.protocol.redis_keys import FOREVER, KeyType, key_digest
from tests.shard.machine.reference_book import Book
from tests.shard.machine.reference_requests import Asked, good_name, good_texts
from tests.shard.machine.reference_rows import Client, Hold, Name, kibibytes


class Keys:
    def __init__(self, book: Book) -> None:
        self._book = book

    def create(self, client: Client, asked: Asked) -> tuple:
        book, name = self._book, (client.tenant, asked.name)
        if wrong := self._wrong(client, asked, (KeyType.STRING, KeyType.SORTED_SET)):
            return wrong
        book.free_dead(name)
        holders = book.holders(name)
        if holders and holders[0].token == asked.token and self._is_plain(holders[0], client):
            if refusal := self._lack_of_room(client, asked, 1):
                return refusal
            book.free(holders[0], Reason.RELEASED)
        elif not book.queue(name) and (book.unsettled(name) or any(hold.mode == Mode.CACHE for hold in holders)):
            return (Status.CHANGED, 0, 0, None)
        elif not book.is_free(name):
            book.diaries[client.tenant].contention.append((book.clock, asked.name, None))
            return self._busy(name)
        elif refusal := self._lack_of_room(client, asked, 0):
            return refusal
        return self._grant(name, asked, self._deadline(asked.ttl))

    def count_polls(self, client: Client, asked: Asked) -> tuple:
        if not 1 <= asked.options.limit <= 1_000_000 or not good_name(asked.name):
            return (Status.INVALID, 0, 0, None)
        diary = self._book.diaries[client.tenant]
        diary.contention += [(self._book.clock, asked.name, None)] * asked.options.limit
        diary.writes += asked.options.limit - 1
        return (Status.OK, 0, 0, None)

    def update(self, client: Client, asked: Asked) -> tuple:
        book, name, options = self._book, (client.tenant, asked.name), asked.options
        if wrong := self._wrong(client, asked, tuple(KeyType)):
            return wrong
        book.free_dead(name)
        if book.unsettled(name):
            book.recall(book.holders(name)[0])
            return (Status.MOVED, 0, 0, None)
        key = book.key(name)
        if key is None or asked.lease not in (0, key.token) or asked.token not in (0, min(book.ends(key), FOREVER)):
            return self._busy(name)
        if options.request not in (b"", key_digest(key.key_type, key.metadata)):
            return self._busy(name)
        if options.mode == KeyType.FREE:
            book.free(key, Reason.RELEASED)
            book.pass_on(name)
            return (Status.OK, 0, 0, None)
        if key.revocation:
            return self._busy(name)
        if refusal := self._lack_of_room(client, asked, kibibytes(key.metadata)):
            return refusal
        if asked.ttl:
            counts_from_read = options.limit and book.level >= 6
            read_at = min(book.ends(key) - options.limit, book.clock) if counts_from_read else book.clock
            key.lease.deadline = max(self._deadline(asked.ttl) - (book.clock - read_at), book.clock + 1)
        if options.mode == key.key_type == KeyType.SORTED_SET:
            key.metadata = options.metadata
        if options.mode and (options.mode, options.metadata) != (key.key_type, key.metadata):
            is_taken = book.level >= 7 and options.steal and key.key_type == KeyType.STRING
            book.free(key, *((Reason.STOLEN, "a Redis client overwrote the key") if is_taken else (Reason.RELEASED,)))
            return self._grant(name, asked, key.lease.deadline)
        return (Status.OK, key.token, 0, None)

    def _lack_of_room(self, client: Client, asked: Asked, reused: int) -> tuple | None:
        book, tenant, needed = self._book, client.tenant, kibibytes(asked.options.metadata)
        if tenant in book.paused and needed > reused:
            return book.refuse_for_memory(tenant, Status.QUOTA_HELD)
        held_max = book.quota_share(tenant).held
        fits = needed <= reused + max(held_max - book.held(tenant), 0)
        return None if fits else book.refuse(tenant, Status.QUOTA_HELD, held_max)

    def _wrong(self, client: Client, asked: Asked, types: tuple[int, ...]) -> tuple | None:
        share, keeps_ttl = self._book.quota_share(client.tenant), asked.ttl == 0 and KeyType.FREE in types
        is_ttl = keeps_ttl or 1 <= asked.ttl <= KEY_TTL_MS_MAX or asked.ttl == FOREVER
        if asked.options.mode not in types or not good_name(asked.name) or not is_ttl:
            return (Status.INVALID, 0, 0, None)
        if share.ttl_ms < TTL_MS_MAX and asked.ttl > share.ttl_ms:
            return (Status.QUOTA_TTL, 0, 0, share.ttl_ms)
        size, is_roomy = len(asked.options.metadata), asked.options.mode == KeyType.SORTED_SET and self._book.level >= 6
        if size > 16_384 if is_roomy else not good_texts(asked.options):
            return (Status.INVALID, 0, 0, None)
        is_too_long = size > share.metadata_bytes * (64 if is_roomy else 1)
        return (Status.QUOTA_METADATA, 0, 0, share.metadata_bytes) if is_too_long else None

    def _is_plain(self, hold: Hold, client: Client) -> bool:
        is_special = hold.mode or hold.tree or hold.last_token or hold.revocation or hold.lease.session
        return hold.lease.client is client and self._book.counts(hold) and not is_special

    def _deadline(self, ttl: int) -> float:
        return inf if ttl == FOREVER else self._book.clock + ttl

    def _grant(self, name: Name, asked: Asked, deadline: float) -> tuple:
        book, options = self._book, asked.options
        key = Hold(
            name, book.key_lease(name[0], deadline), 0, book.token(name[0]), Mode.EXCLUSIVE, 1, 1, book.clock,
            book.clock, options.metadata, 0, "free", caller=asked.caller, key_type=options.mode,
        )  # fmt: skip
        book.add_hold(key)
        return (Status.OK, key.token, 0, None)

    def _busy(self, name: Name) -> tuple:
        book = self._book
        hold = next((hold for hold in book.holders(name) if hold.mode != Mode.CACHE), None)
        if hold is None and (book.queue(name) or book.is_closed(name)):
            view = [KeyType.FOREIGN, b"", max(book.closed.get(name, 0) - book.clock, 1), 0, 0]
        elif hold is None:
            view = [KeyType.FREE, b"", 0, 0, 0]
        elif hold.key_type and not hold.revocation:
            ends, value = book.ends(hold), hold.metadata if len(hold.metadata) <= KEY_VALUE_SHOWN_MAX else None
            view = [hold.key_type, value, min(ends - book.clock, FOREVER), min(ends, FOREVER), hold.token]
        else:
            view = [KeyType.FOREIGN, b"", min(book.ends(hold) - book.clock, FOREVER), 0, 0]
        return (Status.BUSY, 0, 0, view)
