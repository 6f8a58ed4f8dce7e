"""Start, reload and stop a real ``holdfast agent``."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .polling import wait_until


class AgentProcess:
    """An agent that listens on ``path`` and logs to a file beside it. ``options`` are passed to ``Popen``.

    A preloaded fork (``tests.support.preloaded``) cannot reload itself. Pass ``executable`` to start a new program.
    """

    def __init__(self, path: Path, *arguments: str, **options: Any) -> None:
        self.path = path
        self.url = f"holdfast+unix://{path}"
        self._command = [str(Path(sys.executable).with_name("holdfast")), "agent", "--listen", str(path), *arguments]
        self._options = options
        self._log = path.with_suffix(".log")

    def spawn(self) -> None:
        """Start the agent without waiting for it."""
        with self._log.open("ab") as log:
            self._earlier_starts = self._count_starts()
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stderr=log, **self._options)

    def begin_reload(self) -> None:
        self._earlier_starts = self._count_starts()
        self.process.send_signal(signal.SIGHUP)

    def is_ready(self) -> bool:
        """Return whether the latest start or reload has finished. Fail if the agent has exited."""
        assert self.process.poll() is None, self.said()
        return self._count_starts() > self._earlier_starts

    def wait_until_ready(self) -> None:
        wait_until(self.is_ready, "the agent to listen", 60)

    def start(self) -> None:
        self.spawn()
        self.wait_until_ready()

    def reload(self, meanwhile: Callable[[], object] | None = None) -> None:
        """Reload the agent, calling ``meanwhile`` repeatedly until the reload has finished."""
        # On an overloaded machine, the agent may abandon a reload because the service responds too late.
        assert self._try_reload(meanwhile) or self._try_reload(meanwhile), self.said()

    def _try_reload(self, meanwhile: Callable[[], object] | None) -> bool:
        start = len(self.said())

        def has_ended() -> bool:
            return self.is_ready() or "not reloaded: the service does not answer" in self.said()[start:]

        self.begin_reload()
        while meanwhile is not None and not has_ended():
            meanwhile()
        wait_until(has_ended, "the reload", 60)
        return self.is_ready()

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(20)

    def said(self) -> str:
        return self._log.read_text()

    def _count_starts(self) -> int:
        return self.said().count('"the agent listens"')
