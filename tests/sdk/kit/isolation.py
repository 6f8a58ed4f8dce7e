"""Helpers that run pytest in a subprocess and detect connections to a real router or agent."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

INI = "[pytest]\nfilterwarnings=error\nasyncio_default_fixture_loop_scope=function\n"
KEY = "hf_real"


class Trap:
    """A listener that stands in for a real router and a real agent."""

    def __init__(self, router: socket.socket, agent: socket.socket) -> None:
        self._listening = [router, agent]
        self.url = f"holdfast://127.0.0.1:{router.getsockname()[1]}"
        self.http_url = self.url.replace("holdfast", "http")
        self.agent = f"holdfast+unix://{agent.getsockname()}"

    @property
    def was_reached(self) -> bool:
        return bool(select.select(self._listening, [], [], 0)[0])


@pytest.fixture
def trap() -> Iterator[Trap]:
    with (
        tempfile.TemporaryDirectory() as folder,  # tmp_path can be too long for a socket
        socket.create_server(("127.0.0.1", 0)) as router,
        socket.create_server(f"{folder}/agent", family=socket.AF_UNIX) as agent,
    ):
        os.utime(f"{folder}/agent", (0, 0))  # an agent that ran before the tests
        yield Trap(router, agent)


def run_pytest(folder: Path, variables: dict[str, str], *arguments: str) -> str:
    (folder / "pytest.ini").write_text(INI)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "HOLDFAST_"))}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "XDG_STATE_HOME": str(folder), **variables}
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "asyncio", *arguments]
    result = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=110, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
