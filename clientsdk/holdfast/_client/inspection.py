"""The reads with which a client inspects the locks and sessions of its tenant, and the cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any, TypeVar

import msgspec

from holdfast._client.info import LockInfo, lock_info
from holdfast._client.negative_cache import NegativeCache
from holdfast._transport.base import Transport
from holdfast._util.arguments import integer_of, prefix_of, token_of
from holdfast.core.refusals import refusal
from holdfast.core.runtime import fail
from holdfast.errors import InvalidArgument, Unavailable
from holdfast_common.protocol.batches import page_options
from holdfast_common.protocol.frames import FROM_OWNER, Kind, LockPage, LockView, SessionPage, Status
from holdfast_common.protocol.limits import LIST_PAGE_MAX
from holdfast_common.protocol.names import check_name, has_tag
from holdfast_common.protocol.security.lockid import LockID, parse_lock_id

Page = TypeVar("Page", LockPage, SessionPage)


async def until_ready(transport: Transport) -> None:
    """Wait for the first connection. A client that was created with ``lazy=True`` may not have had one yet."""
    if not transport.core.ready:
        await transport.ready()
    transport.check_caller()


async def grant_of(transport: Transport, lock_id: str) -> LockID:
    """Verify a LockID with the tenant's key, which arrives with the first connection, and return its contents."""
    await until_ready(transport)
    return parse_lock_id(lock_id, transport.core.tenant, transport.core.signing_key)


async def get(transport: Transport, name: str, cache: NegativeCache | None) -> LockInfo:
    """Return the state of a lock. With a ``cache``, the result "not held" may come from there."""
    check_name(name)
    if cache is not None and (info := await _fill_cache(transport, name, cache)):
        return info
    status, _, detail = await transport.ask(Kind.GET, name)
    if status != Status.OK:
        raise refusal(status, detail, name, None)
    return lock_info(msgspec.convert(detail, LockView))


async def _fill_cache(transport: Transport, name: str, cache: NegativeCache) -> LockInfo | None:
    await until_ready(transport)
    transport.core.check_permission(Kind.ACQUIRE, name, None)
    if not cache.is_cached_free(name):
        waiter = transport.waiter()
        cache.request_entry(name, waiter)
        await waiter
    return cache.find(name)


async def check(transport: Transport, lock: str, token: int | None) -> bool:
    """Return whether a grant holds its lock. Without ``token``, ``lock`` is a LockID."""
    if token is None:
        parsed_id = await grant_of(transport, lock)
        lock, token = parsed_id.name, parsed_id.token
    check_name(lock)
    token_of(token)
    status, _, detail = await transport.ask(Kind.CHECK, lock, token)
    if status not in (Status.OK, Status.NOT_HELD):
        raise refusal(status, detail, lock, None)
    return status == Status.OK


async def pages(
    transport: Transport, kind: Kind, prefix: str, page: int, page_type: type[Page]
) -> AsyncIterator[tuple[int, Page]]:
    """Yield all pages of a listing with the number of their shard group, one group after another.

    A prefix with a tag needs only one group.
    """
    if not 1 <= (size := integer_of(page, "page")) <= LIST_PAGE_MAX:
        raise InvalidArgument(f"page must be between 1 and {LIST_PAGE_MAX}, got {page}")
    prefix_of(prefix)
    await until_ready(transport)
    core, is_tagged = transport.core, has_tag(prefix)
    groups = core.known_groups() if kind == Kind.SESSIONS else core.all_groups()
    for group in [core.group_of(prefix)] if is_tagged else groups:
        # A read without a group follows the tag's slot if it moves.
        token, target = (FROM_OWNER, None) if is_tagged else (0, group)
        cursor = ""
        while True:
            status, _, detail = await transport.ask(kind, prefix, token, page_options(size, cursor), target)
            if status != Status.OK:
                raise refusal(status, detail, prefix, None)
            listing = msgspec.convert(detail, page_type)
            yield group.number, listing
            cursor = listing.cursor
            if not cursor:
                break


async def cluster_status(transport: Transport) -> dict[str, Any]:
    """Return the status of the cluster as the connected router sees it."""
    await until_ready(transport)
    transport.core.check_open()
    waiter = transport.waiter()
    transport.core.request_status(waiter)
    timeout_error = Unavailable(f"the router did not respond within {transport.core.timeout_ms / 1000:g} s")
    transport.core.after(transport.core.timeout_ms, partial(fail, waiter, timeout_error))
    body: bytes = await waiter
    return msgspec.msgpack.decode(body, type=dict[str, Any])
