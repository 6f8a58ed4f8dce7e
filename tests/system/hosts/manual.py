"""The steps and checks that the tests of the manual share."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.system.integration.examples import commands

from .machines import HOSTS, Site, remote

DEPLOY, RECOVERY = "docs/operations/deploy.md", "docs/operations/recovery.md"
HOLDER = "tests/system/hosts/holder.py"
LOCKS_OF_A_HOLDER = 8


def print_logs(site: Site) -> None:
    """Print the servers' last lines, which pytest shows after a failure."""
    for host in sorted(site.running):
        print(site.attempt(remote(host, "journalctl --no-pager --lines 100 --unit 'holdfast-*'")).stdout)


@contextmanager
def holding(site: Site, agents: Sequence[int] = HOSTS, *programs: str) -> Iterator[Callable[[], dict[str, int]]]:
    """Hold locks with the SDK, these hosts' agents and ``programs``. Yield a function that lists those held."""
    variables = (
        f"HOLDFAST_API_KEY={site.environment['HOLDFAST_API_KEY']} HOLDFAST_URL=holdfast+unix:///run/holdfast/agent.sock"
    )
    as_nobody = f"exec runuser -u nobody -- env {variables} /opt/holdfast/bin/python /checkout/{HOLDER}"
    scripts = [f"python {Path(__file__).with_name('holder.py')} direct", *programs]
    scripts += [remote(host, f"{as_nobody} agent-{host}") for host in agents]
    with ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holders = [stack.enter_context(site.start(script, **pipes)) for script in scripts]

        def held() -> dict[str, int]:
            tokens = {}
            for holder in holders:
                print(file=holder.stdin, flush=True)
                tokens |= json.loads(holder.stdout.readline())
            return tokens

        assert len(held()) == LOCKS_OF_A_HOLDER * len(holders)
        yield held


def use_cluster(site: Site, keys: dict[str, str]) -> None:
    """Try the cluster as the manual does, and keep its variables for later commands."""
    (trial,) = commands(DEPLOY, "Check the cluster")
    site.environment |= {"HOLDFAST_API_KEY": keys["api_key"], "HOLDFAST_OPERATOR_KEY": keys["operator_key"]}
    assert site.run(trial).count("locked through") == len(HOSTS)
    site.environment |= dict(re.findall(r"(?m)^(HOLDFAST_\w+)=(.*)", site.run(f"{trial.splitlines()[0]}; env")))


def settled_nodes(site: Site) -> dict[str, int]:
    shown = json.loads(site.run("holdfast cluster wait --json --timeout 5m"))
    return {node["address"]: node["node"] for node in shown["nodes"]}


def assert_still_held(site: Site, held: Callable[[], dict[str, int]], tokens: dict[str, int]) -> None:
    """Check that the holders and the cluster agree that each lock still has its first grant."""
    assert held() == tokens
    listed = json.loads(site.run("holdfast list --json"))
    assert {lock["name"]: lock["holders"][0]["token"] for lock in listed}.items() >= tokens.items()
