"""``python -m tests.system.released.record_samples VERSION``: record what real servers of this release store.

Run this once for each release, on Linux. It writes ``samples/VERSION.tar.xz``, with these contents:

- ``cluster``: the directory of a local cluster that has gained a node and a group, and has had a disk replaced
- ``cluster.backup``, and the directory ``restored`` that ``holdfast restore`` makes from it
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
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

import msgspec
import redis

import holdfast.sync
from holdfast.agent.reload import STATE_FD_VARIABLE
from holdfast.agent.saved import Passed, SavedAgent
from holdfast.cluster import LocalCluster
from holdfast.fencing import files
from tests.support.polling import wait_until

from ..integration.running import HOLDFAST
from .samples import PORTS, PREFIXES, SAMPLES, contents, named, reserved_ports, running, serving

HOUR_S = 3600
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


class SampleCluster(LocalCluster):
    def node_addresses(self, count: int) -> list[str]:
        return [f"127.0.0.1:{port}" for port in PORTS[len(self.nodes) :][:count]]


def command(*arguments: str | Path, **settings: str) -> None:
    subprocess.run([HOLDFAST, *arguments], env={**os.environ, **settings}, check=True, timeout=300)


def fill(cluster: LocalCluster, key: str, prefix: str) -> None:
    """Store every kind of row under the prefix."""
    environment = {**os.environ, **cluster.environment, "HOLDFAST_API_KEY": key}
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", HOLDER, prefix], env=environment, **pipes) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline()
        holder.kill()
    with holdfast.sync.connect(cluster.url, key, timeout=60) as client:
        client.gate(f"{prefix}/gate", 7)
        client.offer(f"{prefix}/offer")
        with client.once(f"{prefix}/job", every=HOUR_S), client.lock(f"{prefix}/past", metadata=b"done"):
            pass
    with redis.Redis.from_url(f"redis://:{key}@{cluster.resp_address}") as keys:
        assert keys.set(f"{prefix}/key", "owner", nx=True, ex=HOUR_S)


async def grow(cluster: LocalCluster) -> dict[str, str]:
    """Fill the cluster before and after it gains a node and a group. Return the API keys."""
    async with cluster.admin() as admin:
        key = (await admin.create_tenant("shop", display="Shop", rate=500)).api_key
        await admin.create_key("shop", name="reports", role="read")
        fill(cluster, key, PREFIXES[0])
        cluster.add_node((await admin.create_join_token(ttl=None)).token, timeout_s=120)
        assert (await admin.wait_until_settled(timeout=300)).settled
        await admin.set_cluster(groups=3)
        assert (await admin.wait_until_settled(timeout=300)).settled
        fill(cluster, key, PREFIXES[1])
    return {"shop": key, "operator": cluster.operator_key}


def reload_agent(cluster: LocalCluster) -> Any:
    """Reload an agent that has a held, an awaited and an idle lock, and return the state that it has passed on."""
    Path("agent.py").write_text(AGENT)
    socket, state = Path("agent.sock").absolute(), Path("agent.state")
    start = [sys.executable, "agent.py", "agent", "--listen", socket]
    with subprocess.Popen(start, env={**os.environ, **cluster.environment}) as agent, ExitStack() as stack:
        stack.callback(agent.terminate)
        wait_until(socket.exists, "the agent", 60)
        client = stack.enter_context(holdfast.sync.connect(f"holdfast+unix://{socket}", cluster.api_key))
        stack.enter_context(client.lock("agent/held", ttl=60, metadata=b"order 7"))
        waiting = [sys.executable, "-c", "import holdfast.sync as s; s.connect().lock('agent/held').acquire()"]
        environment = {**os.environ, **cluster.environment, "HOLDFAST_URL": f"holdfast+unix://{socket}"}
        waiter = stack.enter_context(subprocess.Popen(waiting, env=environment))
        stack.callback(waiter.kill)
        wait_until(lambda: client.get("agent/held").waiters == 1, "the waiter", 60)
        for _ in range(3):
            client.lock("agent/idle", ttl=60).acquire().release()
        agent.send_signal(signal.SIGHUP)
        wait_until(lambda: state.exists() and state.stat().st_size > 0, "the reload", 60)
    passed = msgspec.msgpack.decode(state.read_bytes(), type=Passed)
    return named(msgspec.msgpack.decode(passed.agent, type=SavedAgent))


def replace_disk(data: Path, nodes: dict[int, Path], voters: list[set[int]]) -> None:
    """Replace a disk, and stop the new node when it has caught up in some of its groups but not in all."""
    lost, down = next(
        (lost, down)
        for lost in nodes
        for down in nodes
        if {down in group for group in voters if lost in group} == {True, False}
    )
    shutil.rmtree(nodes[lost])
    command("node", "replace", "--node", str(lost), "--out", nodes[lost], *(nodes[n] for n in nodes if n != lost))
    with ExitStack() as stack:
        for number in nodes.keys() - {down}:
            stack.enter_context(running("node", "run", "--data", nodes[number]))
        wait_until(lambda: any(nodes[lost].glob("caught-up-*")), "the new disk to catch up in a group", 120)
    shutil.rmtree(data / "logs")


async def voters_of(cluster: LocalCluster) -> list[list[int]]:
    async with cluster.admin() as admin:
        return [list(group.voters) for group in (await admin.cluster()).groups]


def record() -> None:
    """Write all samples into the working directory."""
    data, cluster = Path("cluster"), SampleCluster(data=Path("cluster"))
    cluster.start(120)
    try:
        keys = asyncio.run(grow(cluster))
        expected = {"keys": keys, "agent": reload_agent(cluster), "voters": asyncio.run(voters_of(cluster))}
        command("backup", "cluster.backup", **cluster.environment)
        expected["cluster"] = asyncio.run(contents(cluster.url, keys))
    finally:
        cluster.stop()
    (joined,) = (file.parent for file in data.glob("*/joined"))
    nodes = {1: data / "node-1", 2: data / "node-2", 3: data / "node-3", 4: joined}
    replace_disk(data, nodes, [set(each) for each in expected["voters"]])

    options = ["--nodes", f"127.0.0.1:{PORTS[-1]}", "--replicas", "1", "--closed-for", "0s", "--yes"]
    command("restore", "cluster.backup", "--out", "restored", *options)
    with serving(shutil.copytree(Path("restored"), Path("copy"))) as url:
        expected["restored"] = asyncio.run(contents(url, keys))

    files.write(Path("total"), "1", 7)
    Path("expected.json").write_text(json.dumps(expected, indent=1))


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def main(version: str) -> None:
    os.environ["HOLDFAST_PROCESS"] = "host=web-1,program=shop"
    SAMPLES.mkdir(exist_ok=True)
    with reserved_ports(), tempfile.TemporaryDirectory() as directory, chdir(directory):
        record()
        with tarfile.open(SAMPLES / f"{version}.tar.xz", "w:xz") as archive:
            for name in ("cluster", "cluster.backup", "restored", "agent.state", ".total.fence", "expected.json"):
                archive.add(name, filter=without_owner)


if __name__ == "__main__":
    main(sys.argv[1])
