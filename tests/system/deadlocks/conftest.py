"""A cluster with three groups, two routers and an agent, and the means to run programs against it."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.agent.conftest import RunningAgent
from tests.router.console.conftest import another_router


@pytest.fixture(scope="package")
def service():
    with LocalCluster(shape=Shape(1, 3, 1)) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def urls(service, tmp_path_factory):
    """The URL of each router and of an agent that uses the first."""
    path = tmp_path_factory.mktemp("deadlocks") / "agent.sock"
    with another_router(service) as (_, second), RunningAgent(service, path):
        yield {"first": service.url, "second": f"holdfast://{second['address']}", "agent": f"holdfast+unix://{path}"}


@pytest.fixture
def run(service, urls):
    """A function that starts ``program.py`` with a way from ``urls`` and the program's arguments."""
    with contextlib.ExitStack() as stack:

        def start(way, *arguments):
            process = subprocess.Popen(
                [sys.executable, str(Path(__file__).with_name("program.py")), *map(str, arguments)],
                env={**os.environ, **service.environment, "HOLDFAST_URL": urls[way]},
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start
