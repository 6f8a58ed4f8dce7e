"""Helpers for the tests that run the commands of the files in ``infra/``."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.polling import wait_until

from .running import HOLDFAST, holdfast

INFRA = Path(__file__).parents[3] / "infra"


def with_lock(url: str, key: str) -> None:
    environment = {**os.environ, "HOLDFAST_URL": url, "HOLDFAST_API_KEY": key}
    done = holdfast("lock", "deploy", "--wait", "20s", "--", "true", environment=environment)
    assert done.returncode == 0, done.stderr


@contextmanager
def agent_running(words: list[str], listen: Path) -> Iterator[str]:
    """Run an agent and yield its URL."""
    with subprocess.Popen([HOLDFAST, *words], stderr=subprocess.DEVNULL) as agent:
        try:
            wait_until(listen.exists, "the agent")
            yield f"holdfast+unix://{listen}"
        finally:
            agent.terminate()


def replaced(text: str, changes: dict[str, str]) -> str:
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, new)
    return text
