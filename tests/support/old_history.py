"""Adds the rows of earlier weeks to the history file of a stopped node."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import Final

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Owner, Point, RecordKind
from holdfast_router.history.readings import DAY_MS, HOUR_MS, Reading, start_of_day
from holdfast_shard.recorder.channel import FILE
from holdfast_shard.recorder.schema import INSERTS

WRITER: Final = 1
DAYS: Final = 390
_FIRST_TENANT: Final = 1000


def add_old_rows(directory: Path, *, tenants: int, size_bytes: int = 0) -> None:
    """Grow the file to this size with points, and then add the usage of deleted tenants."""
    today_ms, changes = start_of_day(int(1000 * time.time())), count(1)
    with closing(sqlite3.connect(directory / FILE)) as db, db:
        points = _points(today_ms)
        while db.execute("PRAGMA page_count").fetchone()[0] * 8192 < size_bytes:
            db.executemany(INSERTS["points"], ((WRITER, next(changes), *row) for row in islice(points, 1000)))
        for number in range(_FIRST_TENANT, _FIRST_TENANT + tenants):
            db.executemany(INSERTS["records"], ((WRITER, next(changes), *row) for row in _usage(number, today_ms)))
        db.execute("INSERT INTO writers VALUES (?, ?)", (WRITER, next(changes) - 1))


def _points(today_ms: int) -> Iterator[tuple[object, ...]]:
    """Yield the points of busy tenants from twelve days ago on, hour by hour as a recorder writes them."""
    timings = {name: dict.fromkeys(range(40), 100_000) for name in ("request", "wait", "hold")}
    bodies = {
        tenant: encode(Point({"admitted": tenant}, timings, None, {os.urandom(40).hex(): (1, 1, 1)}))
        for tenant in range(_FIRST_TENANT, _FIRST_TENANT + 1500)
    }
    for at_ms in count(today_ms - 12 * DAY_MS, HOUR_MS):
        for tenant, body in bodies.items():
            yield HOUR_MS, at_ms, tenant, 1, body


def _usage(number: int, today_ms: int) -> Iterator[tuple[object, ...]]:
    first_ms = today_ms - (DAYS + 1) * DAY_MS
    owner: Owner = number, first_ms
    for day in range(DAYS + 1):
        at_ms, total = first_ms + day * DAY_MS, number * day * (day + 1)
        reading = Reading(at_ms, 0, (total,) * 4, f"old-{number}", is_last=day == DAYS)
        yield RecordKind.USAGE, at_ms, *owner, "", "", encode(reading)


def count_old_rows(directory: Path) -> tuple[int, int]:
    """Return how many of the added points and usage readings a stopped node has."""
    with closing(sqlite3.connect(directory / FILE)) as db:
        points, records = (
            db.execute(f"SELECT count(*) FROM {table} WHERE writer = ?", (WRITER,)).fetchone()[0]
            for table in ("points", "records")
        )
    return points, records
