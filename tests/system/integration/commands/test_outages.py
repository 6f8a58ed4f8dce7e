"""Commands wait out an outage only if they were given ``--wait``."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from tests.agent.conftest import RunningAgent
from tests.support.ports import free_ports
from tests.support.proxy import Proxy
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST

pytestmark = pytest.mark.long

RUN = ("--", "true")
FORMS = [
    ("lock", *RUN),
    ("steal", *RUN),
    ("lock", "--once-per", "366d", "--timezone", "UTC", *RUN),
    ("acquire", "--ttl", "1m"),
]


@pytest.mark.parametrize("through_agent", [False, True])
def test_given_wait_covers_the_first_connection_and_the_default_does_not(service, settings, tmp_path, through_agent):
    [port] = free_ports(1)
    router = service.url.removeprefix("holdfast://").split(",")[0]
    url = f"holdfast://127.0.0.1:{port}"
    with Proxy() as proxy, ExitStack() as stack:
        if through_agent:
            proxy.forward(router, port=port)
            url = stack.enter_context(RunningAgent(service, tmp_path / "agent.sock", HOLDFAST_URL=url)).url
            proxy.close()

        def start(command, *arguments):
            process = subprocess.Popen(
                [HOLDFAST, command, unique_text(), *arguments],
                env={**settings, "HOLDFAST_URL": url}, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        waiting = [start(command, "--wait", "20m", *arguments) for command, *arguments in FORMS]
        assert start("lock", *RUN).wait(25) == 69
        for process in waiting:
            assert any("waiting for the service" in line for line in process.stderr)
        proxy.forward(router, port=port)
        assert [process.wait(60) for process in waiting] == [0] * len(FORMS)
