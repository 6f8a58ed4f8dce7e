"""The pages about monitoring and the console match what the commands print and what the console has."""

import os
import re

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.cli.terminal import Terminal
from tests.support.polling import wait_until
from tests.system.integration.examples import BIN, ROOT, assert_shape, commands, outputs, run

PAGE = "docs/operations/monitoring.md"


def without_roles(text):
    """Hide which node has won an election."""
    return text.replace("follower", "leader")


@pytest.mark.long
@pytest.mark.timeout(180)
def test_status_prints_what_the_page_shows(tmp_path):
    def output_with(code):
        with Terminal(command, environment) as terminal:
            return terminal.finish() == code and terminal.shown

    def measured_output():
        """Write to both groups first, because a new leader has no commit times."""
        run(["holdfast", "key", "create", "example", "--tenant", "default"], environment)
        run(["holdfast", "lock", "orders/7", "--", "true"], environment)
        shown = output_with(0)
        return shown and not re.search(r"(?m)^ +(meta|1) .* - ", shown) and shown

    (command,), (healthy,) = commands(PAGE, "Status"), outputs(PAGE, "Status")
    with LocalCluster(tmp_path, shape=Shape(nodes=3, groups=1, replicas=3)) as cluster:
        settings = {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", "TERM": "dumb", "COLUMNS": "120"}
        environment = os.environ | cluster.environment | settings
        wait_until(lambda: cluster.status(30).router.recent_cpu_cores is not None, "the router's CPU use", 60)
        wait_until(lambda: None not in [each.recent_cpu_cores for each in cluster.status(30).nodes], "the nodes'", 60)
        printed = wait_until(measured_output, "a healthy status", 60)
        assert_shape(without_roles(healthy), without_roles(printed))
        cluster.kill(3)
        (failure,) = outputs(PAGE, "Failures and warnings")
        assert_shape(failure, wait_until(lambda: output_with(1), "the failure", 60))


def test_each_page_of_the_console_has_its_question():
    scripts = "".join(file.read_text() for file in ROOT.glob("router/holdfast_router/console/static/*.js"))
    titles = set(re.findall(r'(?m)^  id: "\w+",\n  title: "(.+)",', scripts))
    assert titles
    assert titles == set(re.findall(r"\| ([\w ]+) \| [^|]+\?", (ROOT / "docs/operations/console.md").read_text()))


def test_advised_commands_name_their_tenant():
    """Without ``--tenant``, the operator would create a key for all tenants, or read the locks of the wrong one."""
    files = [
        *ROOT.glob("infra/monitoring/dashboards/*.json"),
        *ROOT.glob("router/holdfast_router/console/static/*.js"),
        *(ROOT / each for each in (PAGE, "docs/operations/runbooks.md", "infra/monitoring/tenant/prometheus.yaml")),
    ]
    text = "".join(file.read_text() for file in files)
    advised = re.findall(r'holdfast (?:key create|top|locks|deadlocks|break)\b[^`"\n]*', text)
    assert advised
    assert [each for each in advised if "--tenant" not in each] == []
