"""Reads from the nodes' logs when each slot was being moved."""

from __future__ import annotations

import json
import math
import time
from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from loadtests.harness.mixed_load import Cycle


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

    def affected(self, cycles: Iterable[Cycle]) -> list[Cycle]:
        """Return the cycles whose slots were being moved meanwhile."""
        return [cycle for cycle in cycles if self._overlaps(cycle)]

    def _overlaps(self, cycle: Cycle) -> bool:
        end = cycle.began + cycle.took_ms / 1000
        return any(began <= end and cycle.began <= ended for began, ended in self._periods.get(cycle.slot, ()))
