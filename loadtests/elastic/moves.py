"""Reads from the nodes' logs when each slot was being moved."""

from __future__ import annotations

import json
import math
import time
from collections import defaultdict
from datetime import datetime
from pathlib import Path


class Moves:
    """The periods from the start of each move to its end, in ``time.monotonic()`` seconds."""

    def __init__(self, logs: Path) -> None:
        offset_s = time.time() - time.monotonic()
        lines = (line for file in logs.glob("*.log") for line in file.read_text().splitlines() if ' slots"' in line)
        records = [json.loads(line) for line in lines]
        for record in records:
            record["at"] = datetime.fromisoformat(record["timestamp"]).timestamp() - offset_s
        ends = {each["move"]: each["at"] for each in records if each["event"] == "moved slots"}
        self._periods: dict[int, list[tuple[float, float]]] = defaultdict(list)
        for record in records:
            for slot in record["slots"] if record["event"] == "moving slots" else ():
                self._periods[slot].append((record["at"], ends.get(record["move"], math.inf)))

    def overlap(self, slot: int, start: float, end: float) -> bool:
        """Return whether the slot was being moved at any time between ``start`` and ``end``."""
        return any(began <= end and start <= ended for began, ended in self._periods.get(slot, ()))
