"""The procedure "A log entry fails" of ``recovery.md``, on three real nodes with a bug."""

from __future__ import annotations

import json
import os
import shutil
from typing import Any

import pytest

from holdfast import HoldfastError, sync
from tests.support.polling import wait_until

from .test_init import Hosts, hosts  # noqa: F401 - a fixture

pytestmark = pytest.mark.long

BUG = """
from holdfast_shard.machine.handlers import acquire

check = acquire.name_error
acquire.name_error = lambda name: {}["injected"] if name == "unlucky" else check(name)
"""


def await_failures(hosts: Hosts) -> list[dict[str, Any]]:  # noqa: F811
    """Wait until the nodes that have a majority have stopped, and return what they have logged about the entry."""
    wait_until(lambda: sum(hosts.running[host].poll() is not None for host in range(3)) >= 2, "the nodes to stop", 30)
    hosts.kill(0, 1, 2)
    lines = []
    for host in range(3):
        log = hosts.folder / f"{host}.log"
        lines += [json.loads(line) for line in log.read_text().splitlines() if "entry cannot be applied" in line]
        log.unlink()
    assert len(lines) >= 2
    return lines


@pytest.mark.guarantee
@pytest.mark.timeout(180)
def test_cluster_restored_after_failing_entry_grants_higher_token(hosts: Hosts, monkeypatch) -> None:  # noqa: F811
    (hosts.folder / "sitecustomize.py").write_text(BUG)
    monkeypatch.setenv("PYTHONPATH", str(hosts.folder), prepend=os.pathsep)
    monkeypatch.setenv("HOLDFAST_PURE_PYTHON", "1")
    hosts.start(0, 1, 2)
    keys = hosts.found("prod.json", "--groups", "1")
    hosts.start_router()
    url = f"holdfast://{hosts.router}"
    shop_key = json.loads(hosts.run(keys, "tenant", "create", "shop", "--json").stdout)["api_key"]
    before = hosts.lock_token(keys)
    with sync.connect(url, shop_key, timeout=5) as shop:
        shop.offer("orders/1")
        with pytest.raises(HoldfastError):
            shop.lock("unlucky", wait=1).acquire()
    (where,) = {(line["group"], line["entry"], line["tenant"]) for line in await_failures(hosts)}
    group, entry, tenant = where
    assert (group, tenant) == (1, "shop")
    hosts.kill("router")

    hosts.start(0, 1, 2)
    assert {(line["group"], line["entry"], line["tenant_number"]) for line in await_failures(hosts)} == {(1, entry, 2)}

    rescued = str(hosts.folder / "rescued.backup")
    done = hosts.run(
        keys, "backup", rescued, *(word for host in range(3) for word in ("--data", str(hosts.data(host))))
    )
    assert done.returncode == 0, done.stderr
    assert f"left out       entries {entry} to " in done.stdout
    assert "raises KeyError('injected') for tenant shop" in done.stdout

    for host in range(3):
        shutil.rmtree(hosts.data(host))
    hosts.start(0, 1, 2)
    hosts.found("restored.json", "--from", rescued, "--closed-for", "3s")
    hosts.start_router()
    assert hosts.run(keys, "tenant", "suspend", "shop").returncode == 0
    assert hosts.lock_token(keys) > before
    assert hosts.run(keys, "tenant", "resume", "shop").returncode == 0
    with sync.connect(url, shop_key, timeout=20) as shop:
        assert shop.get("orders/1").marks
