"""The workload of ``holdfast bench --mode bulk``: many independent locks in each call, with every grant checked.

`names` chooses the names of a call, and `load` is a process that makes the calls. It sends the `events` to the parent,
where `harness` reads them and `tally` adds them up.
"""

from __future__ import annotations

from .events import BulkSpec
from .harness import BulkReport, measure_bulk

__all__ = ["BulkReport", "BulkSpec", "measure_bulk"]
