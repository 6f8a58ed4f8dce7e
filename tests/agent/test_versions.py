"""``holdfast agent status`` shows the SDK version of each process."""

from __future__ import annotations

import json
import os
import shlex

import pytest

import holdfast.sync
from holdfast._transport.agent import factory
from tests.cli.terminal import Terminal
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.suite("test-integration")


def test_status_shows_versions_after_a_reload_and_keeps_piped_columns(agent_that_reloads, monkeypatch):
    agent = agent_that_reloads
    status = ("agent", "status", "--listen", str(agent.path))

    def connect_as(software):
        monkeypatch.setattr(factory, "join_software", lambda _: software)
        return holdfast.sync.connect(agent.url, agent.key)

    with (
        holdfast.sync.connect(agent.url, agent.key),
        connect_as("holdfast-python/0.10.0"),
        connect_as("holdfast-python/\x1b[2J" + "9" * 29),
        connect_as("other"),
    ):
        agent.reload()
        report = json.loads(command(*status, "--json", environment=agent.environment).stdout)
        piped = command(*status, environment=agent.environment).stdout
        with Terminal(shlex.join([HOLDFAST, *status]), agent.environment | {"PYTHONUTF8": "1"}) as terminal:
            assert terminal.finish() == 0
    assert report["process_versions"] == [holdfast.__version__, "0.10.0", "\x1b[2J" + "9" * 28, ""]
    assert piped.splitlines()[-5].split() == ["pid", "uid", "connections", "held", "awaited"]
    assert piped.splitlines()[0].endswith(", 0 SDKs")
    assert f"connections: {report['connections']} served, 0 forwarded" in terminal.shown
    rows = [line.split(maxsplit=5) for line in terminal.shown.splitlines() if line.startswith(f"{os.getpid()} ")]
    assert [row[5] for row in rows] == [holdfast.__version__, "0.10.0", "\ufffd[2J" + "9" * 28, "unknown"]
