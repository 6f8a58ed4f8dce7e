"""Read a stored history file through a recorder whose clock stands still, so that none of its rows ever expires."""

from __future__ import annotations

from typing import Any

from holdfast_common.protocol.history import FindOwners, Owner, Record, RecordKind
from holdfast_common.protocol.records import decode_incident, decode_stored_run, decode_stored_trace
from holdfast_common.protocol.tenants import OPERATOR
from holdfast_router.history.episodes import decode_event, decode_state
from holdfast_router.history.readings import DAY_MS, decode_midnight, decode_reading
from holdfast_shard.recorder.retention import MINUTE_MS
from tests.shard.recorder.store import Store

from .samples import named

DECODERS = {
    RecordKind.LOSS: decode_incident,
    RecordKind.TIMEOUT: decode_incident,
    RecordKind.TRACE: decode_stored_trace,
    RecordKind.SAMPLED_TRACE: decode_stored_trace,
    RecordKind.USAGE: decode_reading,
    RecordKind.HOURLY_USAGE: decode_reading,
    RecordKind.EVENT: decode_event,
    RecordKind.RUN: decode_stored_run,
    RecordKind.FAILED_RUN: decode_stored_run,
    RecordKind.CLUSTER_STATE: decode_state,
}


def served_by(store: Store, floor_ms: int) -> dict[str, Any]:
    """Return all records and each tenant's points as JSON values. The finest points start at ``floor_ms``."""
    owners = store.ask(FindOwners(OPERATOR, list(DECODERS), (0, 0), 100), list[Owner])
    starts_ms = (floor_ms, floor_ms - MINUTE_MS, floor_ms - 7 * DAY_MS)  # Each selects another tier.
    return {
        "records": {kind.name: _records(store, kind) for kind in DECODERS},
        "series": [[named(store.series(owner, start_ms)) for start_ms in starts_ms] for owner in owners],
    }


def _records(store: Store, kind: RecordKind) -> list[Any]:
    page = store.page(kind, owner=None)
    assert not page.has_more
    return [named(found.record) | {"body": named(_body_of(found.record))} for found in page.records]


def _body_of(record: Record) -> object:
    is_midnight = (record.kind, record.tenant) == (RecordKind.USAGE, OPERATOR)
    return (decode_midnight if is_midnight else DECODERS[RecordKind(record.kind)])(record.body)
