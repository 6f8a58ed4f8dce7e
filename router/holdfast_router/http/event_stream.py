"""Server-sent event streams (WHATWG HTML, section 9.2) for ``/v1/watch``, ``/v1/observe`` and ``/v1/hold``."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any, Final

import msgspec

from holdfast.errors import InvalidArgument

from ..operations.holdings import Holding, Lost
from ..operations.recipe_requests import Observed
from ..operations.requests import Grant, LockState
from ..operations.rounds import RoundEnded
from ..operations.streams import Coverage

PATH: Final = "/v1/watch"
OBSERVE_PATH: Final = "/v1/observe"
MEDIA_TYPE: Final = "text/event-stream"
GRANT_MEDIA_TYPE: Final = "application/vnd.holdfast.grant+json"
"""The type that requests a resumable hold's grant without a stream. It is not ``application/json``, because programs
that send that with every request expect a stream."""
RECONNECT_MS: Final = 1000
"""The delay before a browser reconnects a broken stream. The new stream starts with the full current state."""
PULSE_S: Final = 15.0
"""The interval between heartbeat comments, which keep proxies from closing the stream and reveal a dead connection."""

HOLD_EXAMPLE: Final = (
    'event: granted\ndata: {"name":"orders/7","token":42}\n\nevent: lost\ndata: {"reason":"stolen"}\n\n'
)
"""An example of a hold stream, for the OpenAPI document."""
HOLD_DESCRIPTION: Final = (
    "The stream sends `granted` with a Grant (except after a resume), `kept` after each renewal, `lost` with a reason, "
    "and `problem` on an error. "
    "If the grant has a `secret`, `expires_in_ms` counts from when this request was sent, and the lock outlasts the "
    "connection: release it with the secret, and resume it when the stream ends or the reason is `left`. Otherwise "
    "`expires_in_ms` counts from the arrival of the event, and closing the connection releases the lock. "
    "The reason `left` means that this router no longer renews the lock. Either it is shutting down, or it has failed "
    "to renew a resumable hold for at least 2 s, only 40 % of the TTL is left, and another router may be able to renew "
    "it. The first event after a resume is `kept` or `lost`, and the new stream replaces any older stream for the same "
    "grant at that router. "
    "With `Accept: text/event-stream; max-step=0`, the stream of a resumable hold ends after two renewals, so that a "
    "dead holder loses its lock even behind a proxy. A larger number adds that many milliseconds."
)
GRANT_DESCRIPTION: Final = (
    f" With `Accept: {GRANT_MEDIA_TYPE}`, the response to a resumable hold is only its grant, and the router does not "
    "renew the lock until you resume it. With `Accept: text/event-stream; heartbeat=1`, a request that has no result "
    "after 0.5 s gets a stream of comments, followed by its result as a `granted` or `problem` event. Such a "
    "request may wait for 24 hours. If a resumable hold without `max-step` has waited for more than five minutes, its "
    "grant has an `expires_in_ms` of 0 and its stream ends after two renewals: resume the hold before you use it."
    " With `waited=0` in the same entry and an Idempotency-Key, a long wait ends with a `repeat` event after its TTL, "
    "or after 15 s if that is longer. Send the same request again at once, with `waited` set to the milliseconds since "
    "the first one and with the event's `pass`. A waiter that does not leaves the queue 10 s later."
)
_EVENTS: Final[dict[type, str]] = {LockState: "lock", Coverage: "coverage", Observed: "leader"}
_MAX_STEP: Final = re.compile(r"text/event-stream[^,]{0,64};\s*max-step=([^,;\s]*)", re.IGNORECASE)
_PASS: Final = re.compile(r"text/event-stream[^,]{0,128};\s*pass=([^,;\s]*)", re.IGNORECASE)
_AGES: Final = {
    name: re.compile(rf"text/event-stream[^,]{{0,64}};\s*{name}=([^,;\s]*)", re.IGNORECASE)
    for name in ("elapsed", "waited")
}
ELAPSED_DIGITS_MAX: Final = 11
_MILLISECONDS: Final = re.compile(r"[0-9]{1,19}")


def max_step_ms(accept: str) -> int | None:
    """Return the parameter ``max-step`` of an Accept header, if it has one. Raises ``InvalidArgument``."""
    if (found := _MAX_STEP.search(accept)) is None:
        return None
    if not _MILLISECONDS.fullmatch(found[1]):
        raise InvalidArgument(f"max-step must be an integer number of milliseconds, got {found[1][:24]!r}")
    return int(found[1])


def age_ms(accept: str, name: str) -> int | None:
    """Return the parameter ``elapsed`` or ``waited`` of an Accept header, if it has one. Raises ``InvalidArgument``."""
    if (found := _AGES[name].search(accept)) is None:
        return None
    if not _MILLISECONDS.fullmatch(found[1]) or len(found[1]) > ELAPSED_DIGITS_MAX:
        expected = f"an integer number of milliseconds with up to {ELAPSED_DIGITS_MAX} digits"
        raise InvalidArgument(f"{name} must be {expected}, got {found[1][:24]!r}")
    return int(found[1])


def round_pass(accept: str) -> str:
    """Return the parameter ``pass`` of an Accept header, or an empty string."""
    found = _PASS.search(accept)
    return found[1] if found else ""


async def repeat_events(ended: RoundEnded) -> AsyncGenerator[bytes, None]:
    """Yield the event that ends a round of a wait."""
    yield event("repeat", {"pass": ended.round_pass})


async def watch_events(states: AsyncIterator[LockState | Coverage | Observed]) -> AsyncGenerator[bytes, None]:
    """Yield a ``lock``, ``coverage`` or ``leader`` event for each item, and heartbeat comments in between."""
    yield f"retry: {RECONNECT_MS}\n\n".encode()
    next_item: asyncio.Future[LockState | Coverage | Observed] = asyncio.ensure_future(anext(states))
    try:
        while True:
            await asyncio.wait((next_item,), timeout=PULSE_S)
            if not next_item.done():
                yield b":\n\n"
                continue
            item = next_item.result()
            yield event(_EVENTS[type(item)], item)
            next_item = asyncio.ensure_future(anext(states))
    finally:
        next_item.cancel()


async def hold_events(holding: Holding) -> AsyncGenerator[bytes, None]:
    """Yield a ``granted`` event, a ``kept`` event after each renewal, and a ``lost`` event after a loss."""
    item = holding.first_event()
    while not isinstance(item, Lost):
        yield event("granted" if isinstance(item, Grant) else "kept", item)
        if holding.needs_resume():
            return
        next_item = asyncio.ensure_future(holding.next_event())
        try:
            while not (await asyncio.wait((next_item,), timeout=PULSE_S))[0]:
                yield b":\n\n"
        finally:
            next_item.cancel()
        item = next_item.result()
    yield event("lost", item)
    await holding.linger()


def event(name: str, value: object) -> bytes:
    """Encode one event. Compact JSON contains no line breaks, so the data always fits on one line."""
    return f"event: {name}\ndata: ".encode() + msgspec.json.encode(value) + b"\n\n"


def watch_path_item(
    lock_state: dict[str, str], example: dict[str, object], error_responses: dict[str, Any]
) -> dict[str, Any]:
    """Return the OpenAPI path item for ``/v1/watch``."""
    string_schema = {"type": "string", "maxLength": 512}
    return {
        "get": {
            "operationId": "watch",
            "summary": "Watch one lock or all locks under a prefix (event stream)",
            "description": "Each `lock` event carries a LockState. The stream starts with the current state and then "
            "reports every change. Changes in quick succession may be merged into one event. Under a prefix, a lock "
            "that becomes free is reported once as free. "
            "A `coverage` event lists in `missing_groups` the shard groups that are down and not included yet. "
            "After you reconnect, discard the state from the earlier connection. A `problem` event ends the stream. "
            "At each router, a tenant's HTTP and gRPC watches can track one million names in total, and the router "
            "ends a watch that exceeds this limit.",
            "tags": ["locks"],
            "parameters": [
                {
                    "name": "name",
                    "in": "query",
                    "required": False,
                    "schema": string_schema,
                    "description": "The lock to watch. Pass either `name` or `prefix`.",
                },
                {
                    "name": "prefix",
                    "in": "query",
                    "required": False,
                    "schema": string_schema,
                    "description": "Watch every lock whose name starts with this prefix.",
                },
            ],
            "responses": {
                "200": {
                    "description": "An open-ended stream of events",
                    "content": {MEDIA_TYPE: {"schema": lock_state, "example": example}},
                },
                **error_responses,
            },
        }
    }


def observe_path_item(
    name: dict[str, Any], observed: dict[str, str], example: dict[str, object], error_responses: dict[str, Any]
) -> dict[str, Any]:
    """Return the OpenAPI path item for ``/v1/observe``."""
    return {
        "get": {
            "operationId": "observe",
            "summary": "Follow the leader of an election (event stream)",
            "description": "The stream sends a `leader` event at once, and whenever the leader or its value changes. "
            "Changes in quick succession may be merged into one event. A `problem` event ends the stream.",
            "tags": ["recipes"],
            "parameters": [{"name": "name", "in": "query", "required": True, "schema": name}],
            "responses": {
                "200": {
                    "description": "An open-ended stream of events",
                    "content": {MEDIA_TYPE: {"schema": observed, "example": example}},
                },
                **error_responses,
            },
        }
    }
