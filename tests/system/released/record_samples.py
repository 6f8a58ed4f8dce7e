"""``python -m tests.system.released.record_samples VERSION``: record what real servers of this release store.

Run this once for each release, on Linux. It writes ``samples/VERSION.tar.xz``, with these contents:

- ``cluster``: the directory of a local cluster that has gained a node, a group and a pool, and has had a disk replaced
  as 0.12.0 did it, and an audit file trimmed. It has stragglers, and its new node has swept its files
- ``cluster.backup``: a backup of that cluster
- ``founded`` and ``refounded``: the settings, record and node of ``holdfast init``, without and with that backup
- ``machine``: like ``founded``, but with three processes, of which the last is removed. Its journals have pauses,
  with and without a restriction
- ``formed``: the directories that ``holdfast up`` forms, of which the first is marked as started late
- ``history``: the history file of one of the cluster's nodes, with a floor as if it had been full
- ``tenants.toml``: a file with a plan of its own, which has been applied to the cluster
- ``agent.state``: the file that an agent passes on when it reloads
- ``.total.fence``: the guard file of a fenced write
- ``expected.json``: the API keys, and what this release reads from all of the above
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, chdir, closing, contextmanager, suppress
from itertools import combinations
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import msgspec
import pytest
import redis

import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.fencing import files
from holdfast_agent.reload import STATE_FD_VARIABLE
from holdfast_agent.saved import Passed, SavedAgent
from holdfast_common.protocol.security.join_tokens import new_join_token
from holdfast_shard.formation import REMOVED_MARKER_FILE
from holdfast_shard.node import sweeps
from holdfast_shard.node.audit_space import trim
from holdfast_shard.node.audit_space.room import AUDIT_FILE
from holdfast_shard.node.cluster.late_start import LATE_AFTER_S, note_late_start
from holdfast_shard.raft.disk import RealDisk
from holdfast_shard.recorder import retention
from holdfast_shard.recorder.channel import FILE, WAL_FILE
from tests.shard.recorder.store import Store
from tests.support import offline
from tests.support.history import await_records, await_traces
from tests.support.polling import until, wait_until
from tests.support.replacement import replace_node

from ..integration.running import HOLDFAST
from .history import served_by
from .samples import (
    FAILED_JOB,
    FURTHER_PORTS,
    KEPT_NAMES,
    LAST_SAVE,
    LONE_NODE,
    LOST_NAMES,
    NAMES,
    PAUSED_NAMES,
    PORTS,
    PREFIXES,
    RESTORE_OPTIONS,
    RUNNING_JOB,
    SAMPLES,
    SAVED_NAMES,
    SCHEDULED_JOB,
    audit_numbers,
    contents,
    count_stragglers,
    has_restriction,
    initialized,
    named,
    refused_sessions,
    reserved_ports,
    rows,
    running,
)

HOUR_S = 3600
YEAR_S = 365 * 24 * HOUR_S
DIRECTORIES = ("cluster", "founded", "refounded", "machine", "formed", "history")
FILES = ("cluster.backup", "tenants.toml", "agent.state", ".total.fence", "expected.json")
TENANTS = """
[plans.gold]
base = "standard"
weight = 50
quotas = { rate = 20_000, held = 500_000 }

[tenants.bank]
plan = "gold"
quotas.sessions = 50_000
"""
MACHINE = """
[node]
processes = 3
memory-limit = "64MiB"
history-size = 0
"""
AGENT = f"""
import os, sys
from holdfast.cli import main
if "{STATE_FD_VARIABLE}" in os.environ:
    with open("agent.state", "wb") as file:
        file.write(os.pread(int(os.environ["{STATE_FD_VARIABLE}"]), 1 << 20, 0))
sys.exit(main())
"""
"""A script that runs an agent, and keeps a copy of the state that the agent passes on."""
HOLDER = f"""
import sys, holdfast.sync
client = holdfast.sync.connect()
prefix = sys.argv[1]
session = client.session(ttl={HOUR_S}).__enter__()
locks = [
    client.lock(f"{{prefix}}/held", ttl={HOUR_S}, metadata=b"order 7").acquire(),
    client.lock(f"{{prefix}}/shared", ttl={HOUR_S}, shared=True).acquire(),
    session.lock(f"{{prefix}}/session").acquire(),
]
print(flush=True)
sys.stdin.read()
"""
"""A script that holds locks until it is killed."""
RUNNER = f"""
import sys, holdfast.sync
with holdfast.sync.connect() as client, client.once("{RUNNING_JOB}", schedule="@yearly", timezone="UTC", ttl={HOUR_S}):
    print(flush=True)
    sys.stdin.read()
"""
"""A script that runs a job until it is killed."""
WAITER = """
import asyncio, holdfast
async def main():
    async with holdfast.connect(held_by="agent") as client:
        await asyncio.gather(*(client.lock("agent/held").acquire() for _ in range(2)))
asyncio.run(main())
"""
"""A script that waits twice for a lock whose queue has room for one waiter."""


class SampleCluster(LocalCluster):
    def node_addresses(self, count: int) -> list[str]:
        return [f"127.0.0.1:{port}" for port in PORTS[len(self.nodes) :][:count]]


@contextmanager
def started(cluster: LocalCluster) -> Iterator[LocalCluster]:
    cluster.start(120)
    try:
        yield cluster
    finally:
        cluster.stop()


def command(*arguments: str | Path, **settings: str) -> None:
    subprocess.run([HOLDFAST, *arguments], env={**os.environ, **settings}, check=True, timeout=300)


def run_and_kill(url: str, key: str, script: str, *arguments: str) -> None:
    """Run a script until it prints a line."""
    environment = {**os.environ, "HOLDFAST_URL": url, "HOLDFAST_API_KEY": key}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script, *arguments], env=environment, **pipes) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline()
        holder.kill()


def fill_with_sdk(url: str, key: str, prefix: str) -> None:
    """Store locks, a session, marks and history under the prefix."""
    run_and_kill(url, key, HOLDER, prefix)
    with holdfast.sync.connect(url, key, timeout=60) as client:
        client.gate(f"{prefix}/gate", 7)
        client.offer(f"{prefix}/offer")
        with client.once(f"{prefix}/job", every=HOUR_S), client.lock(f"{prefix}/past", metadata=b"done"):
            pass


def fill(cluster: LocalCluster, key: str, prefix: str) -> None:
    """Store every kind of row under the prefix."""
    fill_with_sdk(cluster.url, key, prefix)
    with redis.Redis.from_url(f"redis://:{key}@{cluster.resp_address}") as keys:
        assert keys.set(f"{prefix}/key", "owner", nx=True, ex=HOUR_S)
        assert keys.hincrby(f"{prefix}/hash", "owner", 2) == 2
        assert keys.zadd(f"{prefix}/zset", {f"{number:0100}": number for number in range(20)}) == 20
        assert all(keys.expire(f"{prefix}/{kind}", HOUR_S) for kind in ("hash", "zset"))


def save_checkpoints(cluster: LocalCluster, key: str) -> dict[str, str]:
    """Give the kept and the saved names a checkpoint. Return the handle of each lock that stays held."""
    handles = {}
    with httpx.Client(base_url=cluster.http_url, headers={"Authorization": f"Bearer {key}"}, timeout=60) as http:
        for name in KEPT_NAMES:
            grant = http.post("/v1/acquire", json={"name": name, "ttl_ms": 1000 * HOUR_S}).raise_for_status()
            handles[name] = grant.json()["lock_id"]
            save = {"lock_id": handles[name], "sequence": LAST_SAVE, "data": name}
            http.post("/v1/checkpoint", json=save).raise_for_status()
    with holdfast.sync.connect(cluster.url, key, timeout=60) as client:
        for name in SAVED_NAMES:
            with client.lock(name) as lock:
                lock.save_checkpoint(name)
    return handles


async def erase_tenant(cluster: LocalCluster) -> str:
    """Delete a tenant that has every kind of row, and return its API key. Later moves pass the deletion on."""
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("erased")).api_key
        fill(cluster, key, "private")
        await admin.suspend_tenant("erased")
        await admin.delete_tenant("erased")
    return key


async def grow(cluster: LocalCluster) -> dict[str, Any]:
    """Fill the cluster before and after it gains a node and a group, and add a pool.

    Return the API keys, the handles of the kept names and the number of stragglers.
    """
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("shop", display="Shop", rate=500)).api_key
        await admin.create_key("shop", name="reports", role="read")
        expired = await admin.create_key("shop", name="expired", expires=1)
        rotated = await admin.create_key("shop", name="expiring", expires=10 * YEAR_S)
        await admin.rotate_key(rotated.key.id, overlap=9 * YEAR_S)
        fill(cluster, key, PREFIXES[0])
        handles = save_checkpoints(cluster, key)
        erased = await erase_tenant(cluster)
        cluster.add_node((await admin.create_join_token(ttl=None)).token, timeout_s=120)
        assert (await admin.wait_until_settled(timeout=300)).settled
        await admin.set_cluster(groups=3)
        assert (await admin.wait_until_settled(timeout=300)).settled
        fill(cluster, key, PREFIXES[1])
        await admin.create_pool("second", groups=1)
        assert (await admin.wait_until_settled(timeout=300)).settled
        pooled = (await admin.create_tenant("pooled", pool="second")).api_key
        fill(cluster, pooled, PREFIXES[1])
        stragglers = await count_stragglers(admin)
    assert stragglers > 3, "a kept name must have stayed behind, and the holder script has only three locks"
    keys = {"shop": key, "pooled": pooled, "expired": expired.api_key, "erased": erased}
    return {"keys": keys | {"operator": cluster.operator_key}, "handles": handles, "stragglers": stragglers}


def make_sweep_due(directories: Iterable[Path]) -> None:
    """Date the last sweep of these stopped nodes back, so that they sweep at their next start."""
    for directory in directories:
        (file,) = directory.glob(f"{sweeps.PREFIX}*")
        file.rename(file.with_name(f"{sweeps.PREFIX}0"))


async def change_tenants(cluster: LocalCluster) -> dict[str, str]:
    """Apply the tenants file, delete one tenant, suspend another, and add a limited operator. Return the new keys."""
    command("tenant", "apply", "tenants.toml", **cluster.environment)
    async with cluster.admin() as admin:
        await admin.create_tenant("gone", display="Gone")
        await admin.suspend_tenant("gone")
        await admin.delete_tenant("gone")
        key = (await admin.create_tenant("paused")).api_key
        await admin.suspend_tenant("paused", reason="unpaid bill")
        await admin.set_tenant("default", waiters_per_lock=1)
        return {"paused": key, "sign-up": (await admin.create_key("operator", name="sign-up", role="tenants")).api_key}


async def cause_throttling(cluster: LocalCluster) -> None:
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("throttled", rate=2, burst=2)).api_key
    async with holdfast.connect(cluster.url, key, timeout=60) as client:
        await asyncio.gather(*(client.get(f"read/{number}") for number in range(6)))
        await client.get("read/last")


async def cause_refusal(cluster: LocalCluster) -> str:
    """Create a tenant, and wait until its usage has a call that a quota has refused. Return its API key."""
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("limited", sessions=0)).api_key
        async with holdfast.connect(cluster.url, key, timeout=60) as client:
            with pytest.raises(holdfast.QuotaExceeded):
                async with client.session() as session, session.lock("refused"):
                    pass

        async def is_counted() -> bool:
            return await refused_sessions(admin) == 1

        await until(is_counted, 60, interval_s=1)
    return key


async def run_jobs(cluster: LocalCluster, key: str) -> dict[str, int | None]:
    """Let one job succeed, one fail and one keep running. Return the start of each run."""
    async with holdfast.connect(cluster.url, key, timeout=60) as client:
        async with client.once(SCHEDULED_JOB, schedule="@yearly", timezone="Europe/Berlin"):
            pass
        with suppress(KeyError):
            async with client.once(FAILED_JOB, schedule="@yearly", timezone="UTC", retry=True):
                raise KeyError
    run_and_kill(cluster.url, key, RUNNER)
    async with cluster.admin() as admin:
        return {job.name: job.started_ms for job in (await admin.jobs("shop", "jobs/")).jobs}


def cause_incidents(cluster: LocalCluster, key: str) -> None:
    """Pay for a list, time out, poll a Redis key and lose two holds. Wait until the history has all of that."""
    hung, overwritten = LOST_NAMES
    with holdfast.sync.connect(cluster.url, key, timeout=60) as client:
        assert list(client.list())
        with suppress(holdfast.LockTimeout):
            client.lock("early/held", wait=0.3).acquire()
        with suppress(holdfast.LockLost), client.lock(hung, max_duration=0.2, metadata=b"order 8"):
            time.sleep(1)
    with redis.Redis.from_url(f"redis://:{key}@{cluster.resp_address}") as keys:
        assert keys.set(overwritten, "first", ex=HOUR_S)
        assert not any(keys.set(overwritten, "rival", nx=True, ex=HOUR_S) for _ in range(20))
        assert keys.set(overwritten, "second", ex=HOUR_S)
    await_records(cluster, "lock.lost", len(LOST_NAMES), key, prefix="lost/")
    await_records(cluster, "lock.timeouts", 1, key)
    await_traces(cluster, 2, key)


async def read_from_all_groups(url: str, key: str) -> None:
    """Read enough names to reach a group that is down. Its operations are admitted, but not charged."""
    async with holdfast.connect(url, key, timeout=5) as client:
        await asyncio.gather(*(client.get(f"down/{number}") for number in range(30)), return_exceptions=True)


async def cause_downtime(cluster: LocalCluster, key: str) -> None:
    """Stop most voters of a shard group, but not of the meta group, until the history has that event."""
    meta, *groups = map(set, await voters_of(cluster))
    stopped = next(pair for group in groups for pair in combinations(group, 2) if not meta.issuperset(pair))
    async with cluster.admin() as admin:

        async def lasting_events() -> set[str]:
            return {event.kind async for event in admin.events() if event.to_ms is None}

        async def is_down() -> bool:
            return "leaderless" in await lasting_events()

        async def is_over() -> bool:
            return not await lasting_events() & {"leaderless", "down"}

        for node in stopped:
            cluster.kill(node, signal.SIGTERM)
        await until(is_down, 120, interval_s=1)
        await read_from_all_groups(cluster.url, key)
        for node in stopped:
            cluster.restart(node, 120)
        await until(is_over, 120, interval_s=1)


def keep_history(data: Path) -> dict[str, Any]:
    """Copy a node's history file into the folder ``history``, and return what a recorder serves from it."""
    source, folder = min(data.glob(f"*/{FILE}")), Path("history")
    assert not source.with_name(WAL_FILE).exists(), "the recorder must have closed its file"
    folder.mkdir()
    with closing(sqlite3.connect(shutil.copy(source, folder))) as db, db:
        (floor_ms,) = db.execute("SELECT min(at) FROM points WHERE step = ?", (retention.FINEST_MS,)).fetchone()
        retention.raise_floor(db, retention.FINEST_MS, floor_ms)  # A file that is really full would be too large.
    store = Store(folder)
    store.now_ms = time.time_ns() // 10**6
    with closing(store.recorder):
        served = served_by(store, floor_ms)
    assert all(served["records"].values()), "the history must have every kind of record"
    return {"now_ms": store.now_ms, "floor_ms": floor_ms, "served": served}


def reload_agent(cluster: LocalCluster) -> Any:
    """Reload an agent that has a held and an idle lock, and a queued and a held-back acquire. Return its state."""
    Path("agent.py").write_text(AGENT)
    socket, state = Path("agent.sock").absolute(), Path("agent.state")
    start = [sys.executable, "agent.py", "agent", "--listen", socket]
    with subprocess.Popen(start, env={**os.environ, **cluster.environment}) as agent, ExitStack() as stack:
        stack.callback(agent.terminate)
        wait_until(socket.exists, "the agent", 60)
        client = stack.enter_context(holdfast.sync.connect(f"holdfast+unix://{socket}", cluster.api_key))
        stack.enter_context(client.lock("agent/held", ttl=60, metadata=b"order 7"))
        environment = {**os.environ, **cluster.environment, "HOLDFAST_URL": f"holdfast+unix://{socket}"}
        waiter = stack.enter_context(subprocess.Popen([sys.executable, "-c", WAITER], env=environment))
        stack.callback(waiter.kill)
        wait_until(lambda: client.get("agent/held").waiters == 1, "the waiter", 60)
        for _ in range(3):
            client.lock("agent/idle", ttl=60).acquire().release()
        agent.send_signal(signal.SIGHUP)
        wait_until(lambda: has_reloaded(client, state), "the reload", 120, interval_s=1)
    passed = msgspec.msgpack.decode(state.read_bytes(), type=Passed)
    saved = msgspec.msgpack.decode(passed.agent, type=SavedAgent)
    assert any(key.idle for key in saved.keys), "the lock was not idle during the reload: record again"
    assert any(not lock.hold.seq for each in saved.callers for lock in each.process.own), "no acquire was held back"
    return named(saved)


def has_reloaded(client: holdfast.sync.Client, state: Path) -> bool:
    """Return whether the agent has passed on its state. Use the idle lock too, or a slow agent would release it."""
    client.lock("agent/idle", ttl=60).acquire().release()
    return state.exists() and state.stat().st_size > 0


def replace_disk(data: Path, nodes: dict[int, Path], voters: list[set[int]]) -> None:
    """Replace a disk, and stop the new node when it has caught up in some of its groups but not in all."""
    lost, down = next(
        (lost, down)
        for lost in nodes
        for down in nodes
        if {down in group for group in voters if lost in group} == {True, False}
    )
    shutil.rmtree(nodes[lost])
    replace_node(lost, [path for number, path in nodes.items() if number != lost], nodes[lost])
    with ExitStack() as stack:
        for number in nodes.keys() - {down}:
            stack.enter_context(running("node", "run", "--data", nodes[number]))
        wait_until(lambda: any(nodes[lost].glob("caught-up-*")), "the new disk to catch up in a group", 120)
    shutil.rmtree(data / "logs")


def trim_audit(directories: list[Path]) -> str:
    """Trim the largest of these nodes' audit files as if its disk were nearly full, and return its path."""
    file = max((path for each in directories for path in each.glob(AUDIT_FILE)), key=lambda path: path.stat().st_size)
    with mock.patch.object(trim, "room", return_value=2 * file.stat().st_size):
        trim.trim(file.parent, os.getppid(), Counter())
    numbers, dropped = audit_numbers(file)
    assert 0 < dropped < len(numbers), "the audit file must have both gaps and records"
    return str(file)


async def voters_of(cluster: LocalCluster) -> list[list[int]]:
    async with cluster.admin() as admin:
        return [list(group.voters) for group in (await admin.cluster()).groups]


def with_settings(folder: Path) -> Path:
    """Create a folder with the settings and the join token of a cluster of one node."""
    folder.mkdir()
    (folder / "token").write_text(new_join_token("prod").text)
    (folder / "holdfast.toml").write_text(f'cluster = "prod"\njoin = "{LONE_NODE}"\njoin-token-file = "token"\n')
    return folder


async def shrink_and_pause(url: str, keys: dict[str, str]) -> None:
    """Remove the last process of the sample machine. Then offer names until the tenant is paused."""
    async with holdfast.admin.connect(url, keys["operator_key"], timeout=60) as admin:

        async def has_all_nodes() -> bool:
            return len((await admin.cluster()).nodes) == 3

        await until(has_all_nodes, 120, interval_s=1)
        state = await admin.wait_until_settled(timeout=300)
        (node,) = (each.node for each in state.nodes if each.address.endswith(f":{FURTHER_PORTS[-1]}"))
        command("node", "remove", str(node), "--yes", HOLDFAST_URL=url, HOLDFAST_OPERATOR_KEY=keys["operator_key"])
        await until(Path("machine/node/process-3", REMOVED_MARKER_FILE).exists, 120)
        state = await admin.wait_until_settled(timeout=300)
        assert len({node for group in state.groups[1:] for node in group.voters}) == 2, "each node must have locks"
    async with holdfast.connect(url, keys["api_key"], timeout=60) as client:
        with suppress(holdfast.QuotaExceeded):
            for first in range(0, 20_000, 100):
                await client.offer(*(f"{{large}}/{first + number}" for number in range(100)))
                await asyncio.sleep(0.2)  # The guard must check in between, or the sample grows.
        with pytest.raises(holdfast.QuotaExceeded, match="short of memory"):
            await client.try_lock(PAUSED_NAMES[1], ttl=HOUR_S)


async def restrict(url: str, key: str) -> None:
    """Leave responses behind in new clients of the paused tenant, until it is restricted."""
    async with asyncio.timeout(60), AsyncExitStack() as stack:
        while not has_restriction(Path("machine/node")):
            client = await stack.enter_async_context(holdfast.connect(url, key, timeout=60))
            tries = (client.try_lock(f"{PAUSED_NAMES[1]}/{number}") for number in range(200))
            errors = await asyncio.gather(*tries, return_exceptions=True)
            assert all(isinstance(error, holdfast.QuotaExceeded) for error in errors), "the tenant must stay paused"


def record_machine() -> dict[str, Any]:
    """Write the folder ``machine``, and return its API key and rows."""
    folder = with_settings(Path("machine"))
    with (folder / "holdfast.toml").open("a") as settings:
        settings.write(MACHINE)
    with initialized(folder, "--groups", "2") as (url, result):
        key = result["api_key"]
        fill_with_sdk(url, key, PREFIXES[0])
        asyncio.run(shrink_and_pause(url, result))
        asyncio.run(restrict(url, key))
        return {"key": key, "rows": asyncio.run(rows(url, key, NAMES + PAUSED_NAMES))}


def record() -> None:
    """Write all samples into the working directory."""
    machine = record_machine()
    Path("tenants.toml").write_text(TENANTS)
    data = Path("cluster")
    with started(SampleCluster(data, history_interval=2)) as cluster:
        expected = asyncio.run(grow(cluster))
    keys = expected["keys"]
    (joined,) = (file.parent for file in data.glob("*/joined"))
    make_sweep_due([joined])  # The other nodes keep their whole journals.
    time.sleep(5)  # The history notes an outage of all routers only if it is longer than a round.
    # A new router takes an hourly reading of the usage.
    with started(SampleCluster(data, history_interval=2, trace_ratio=1)) as cluster:
        wait_until(lambda: not (joined / f"{sweeps.PREFIX}0").exists(), "the sweep", 60)
        keys |= asyncio.run(change_tenants(cluster))
        asyncio.run(cause_downtime(cluster, keys["shop"]))
        expected["starts"] = asyncio.run(run_jobs(cluster, keys["shop"]))
        asyncio.run(cause_throttling(cluster))
        cause_incidents(cluster, keys["shop"])
        keys["limited"] = asyncio.run(cause_refusal(cluster))
        expected |= {"agent": reload_agent(cluster), "voters": asyncio.run(voters_of(cluster))}
        command("backup", "cluster.backup", **cluster.environment)
        expected["cluster"] = asyncio.run(contents(cluster.url, keys))
    expected["machine"] = machine
    expected["history"] = keep_history(data)
    nodes = {1: data / "node-1", 2: data / "node-2", 3: data / "node-3", 4: joined}
    replace_disk(data, nodes, [set(each) for each in expected["voters"]])
    expected["trimmed"] = trim_audit([nodes[node] for node in expected["voters"][0]])
    make_sweep_due(nodes.values())  # A test would otherwise meet a sweep only from the next period on.

    with initialized(with_settings(Path("founded"))) as (url, result):
        fill_with_sdk(url, result["api_key"], PREFIXES[0])
        expected["founded"] = {"result": result, "rows": asyncio.run(rows(url, result["api_key"], NAMES))}
    with initialized(with_settings(Path("refounded")), "--from", "cluster.backup", *RESTORE_OPTIONS) as (url, _):
        expected["restored"] = expected["refounded"] = asyncio.run(contents(url, keys))

    offline.form("--nodes", ",".join(f"127.0.0.1:{port}" for port in PORTS[:3]), "--out", "formed")
    with closing(RealDisk(Path("formed/node-1"))) as disk:
        note_late_start(disk, time.time() + 2 * LATE_AFTER_S)

    files.write(Path("total"), "1", 7)
    Path("expected.json").write_text(json.dumps(expected, indent=1))


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def hide_host_name(folder: Path) -> None:
    """Give all processes a made-up host name, because locks and the history store it."""
    os.environ["HOLDFAST_PROCESS"] = "host=web-1,program=shop"
    (folder / "sitecustomize.py").write_text("import socket\nsocket.gethostname = lambda: 'server-1'\n")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))


def main(version: str) -> None:
    SAMPLES.mkdir(exist_ok=True)
    with reserved_ports(), tempfile.TemporaryDirectory() as directory, chdir(directory):
        hide_host_name(Path(directory))
        record()
        with tarfile.open(SAMPLES / f"{version}.tar.xz", "w:xz") as archive:
            for name in (*DIRECTORIES, *FILES):
                archive.add(name, filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
