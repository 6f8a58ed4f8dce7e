"""Runs a node that pauses after a chosen log event: ``pausing_node.py DIRECTORY PYTHON -m holdfast_shard …``.

The file ``DIRECTORY/armed`` contains a group number and the event. The first node that logs it moves that file away,
writes its log line and its process id to ``DIRECTORY/paused``, and does nothing more until that file is deleted.
"""

from __future__ import annotations

import json
import logging
import os
import runpy
import sys
import time
from pathlib import Path

from holdfast_common.servers.log_writer import LogWriter

LOOK_S = 0.001


def pause_if_armed(directory: Path, line: str) -> None:
    armed, taken, paused = directory / "armed", directory / "taken", directory / "paused"
    record = json.loads(line)
    try:
        if armed.read_text() != f"{record.get('group')} {record['event']}":
            return
        armed.rename(taken)
    except FileNotFoundError:
        return
    taken.write_text(json.dumps({**record, "pid": os.getpid()}))
    taken.rename(paused)
    while paused.exists():
        time.sleep(LOOK_S)


def main() -> None:
    directory, emit = Path(sys.argv[1]), LogWriter.emit

    def emit_and_pause(self: LogWriter, record: logging.LogRecord) -> None:
        emit(self, record)
        pause_if_armed(directory, self.format(record))

    LogWriter.emit = emit_and_pause  # type: ignore[method-assign]  # injects the pause
    del sys.argv[1:5]
    runpy.run_module("holdfast_shard", run_name="__main__")


if __name__ == "__main__":
    main()
