"""Unpack the stored data of a release, run servers on it, and read what they contain."""

from __future__ import annotations

import fcntl
import json
import socket
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec

import holdfast
import holdfast.admin
from holdfast.cluster.status import fetch_status
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_shard.siblings import port_offset
from tests.support.polling import wait_until

from ..integration.running import HOLDFAST

SAMPLES = Path(__file__).with_name("samples")
RELEASES = ("0.1.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0", "0.13.0")
WITH_SLOT_MOVES = RELEASES[RELEASES.index("0.5.0") :]
"""The releases that move slots and take backups. Only they have files in ``SAMPLES``."""
WITH_STRAGGLERS = RELEASES[RELEASES.index("0.13.0") :]
"""The releases whose data has stragglers, checkpoints, the runs of jobs and an erased tenant."""
BELOW_SERVING_LEVEL = RELEASES[: RELEASES.index("0.12.0")]
"""The releases whose data a node opens only with the operator's consent."""
WITH_OFFLINE_RESTORE = WITH_SLOT_MOVES[: WITH_SLOT_MOVES.index("0.12.0") + 1]
"""The releases that restored a backup into directories. Only their samples have the folder ``restored``."""
PORTS = range(19_401, 19_406)
"""The ports of the samples' nodes, which their files contain. No test and no local cluster picks one of them."""
PREFIXES = ("early", "late")
"""The prefixes of the names that were written before and after the cluster grew."""
NAMES = [
    f"{prefix}/{kind}" for prefix in PREFIXES for kind in ("held", "shared", "session", "gate", "job", "offer", "key")
]
COLLECTIONS = [f"{prefix}/{kind}" for prefix in PREFIXES for kind in ("hash", "zset")]
"""The names of Redis hashes and large sorted sets, which the samples have from 0.6.0 on."""
LOST_NAMES = ("lost/hung", "lost/key")
"""The names whose holds only level 7 and later count as lost."""
RESTORE_OPTIONS = ("--closed-for", "0s", "--yes")
LONE_NODE = f"127.0.0.1:{PORTS[-1]}"
"""The address of the first node in each sample cluster that has only one machine."""
FURTHER_PORTS = [PORTS[-1] + port_offset(process) for process in (2, 3)]
"""The ports of that machine's further processes."""
SCHEDULED_JOB = "jobs/scheduled"
"""The name of a job with a cron schedule, which the samples have from 0.12.0 on."""
FAILED_JOB, RUNNING_JOB = "jobs/failed", "jobs/running"
"""The names of two more jobs, which the samples have from 0.13.0 on."""
KEPT_NAMES = [f"kept/{number}" for number in range(12)]
"""The names that have had a holder and a checkpoint since before the cluster grew. Some are therefore stragglers."""
SAVED_NAMES = [f"saved/{number}" for number in range(12)]
"""The names that had a checkpoint and no holder at that time. The samples have both lists from 0.13.0 on."""
LAST_SAVE = 5
"""The sequence number with which the holders of the kept names have saved their checkpoints."""
PAUSED_NAMES = ["{large}/0", "{large}/rejected"]
"""A name that was offered before its tenant was paused, and one whose acquire the pause has rejected."""


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python 3.11.2 has no filters.
        files.extractall(directory)


def files_in(directory: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def wait_until_raised(url: str, operator_key: str) -> None:
    """Wait until every replica has applied the entry that raises its group to the serving level."""

    def lowest_level() -> int:
        return min((group.level for node in fetch_status(url, operator_key).nodes for group in node.groups), default=0)

    wait_until(lambda: lowest_level() >= SERVING_LEVEL, f"level {SERVING_LEVEL}", 60, interval_s=0.2)


@contextmanager
def reserved_ports() -> Iterator[None]:
    """Wait until no other test on this machine uses the ports. Raise ``OSError`` if another program does."""
    with Path(tempfile.gettempdir(), "holdfast-samples.lock").open("a") as file:
        wait_until(lambda: _try_lock(file.fileno()), "another test to free the samples' ports", 300)
        for port in (*PORTS, *FURTHER_PORTS):
            socket.create_server(("127.0.0.1", port)).close()
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def running(*arguments: str | Path) -> Iterator[dict[str, Any]]:
    """Run a server, and yield the line with which it announces its addresses."""
    with subprocess.Popen([HOLDFAST, *map(str, arguments)], stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            yield json.loads(server.stdout.readline())
        finally:
            server.terminate()


@contextmanager
def serving(restored: Path) -> Iterator[str]:
    """Run the directories that a release has restored for one node, and yield the cluster's URL."""
    with ExitStack() as stack:
        stack.enter_context(running("node", "run", "--data", restored / "node-1"))
        router = running("router", "--formation", restored / "formation.json", "--listen", "127.0.0.1:0")
        yield f"holdfast://{stack.enter_context(router)['address']}"


@contextmanager
def initialized(folder: Path, *options: str | Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run a node, ``holdfast init`` and a router with the folder's settings. Yield the URL and the command's result."""
    config = ("--config", folder / "holdfast.toml")
    with running("node", "run", *config, "--data", folder / "node", "--listen", LONE_NODE):
        init = [HOLDFAST, "init", *config, "--out", folder / "record.json", "--replicas", "1", *options]
        result = json.loads(subprocess.check_output(init, timeout=120))
        with running("router", *config, "--listen", "127.0.0.1:0") as router:
            yield f"holdfast://{router['address']}", result


async def rows(url: str, key: str, names: list[str]) -> dict[str, Any]:
    """Return the holders and marks of a tenant's names, as JSON values."""
    found = {}
    async with holdfast.connect(url, key, timeout=60) as client:
        for name in names:
            info = await client.get(name)
            found[name] = {
                "holders": [
                    [each.token, each.shared, each.session, each.metadata.decode("latin-1"), each.key, each.redis_type]
                    for each in info.holders
                ],
                "marks": {mark.kind: mark.value for mark in info.marks},
            }
    return json.loads(msgspec.json.encode(found))


async def checkpoints_of(url: str, key: str, names: list[str]) -> dict[str, Any]:
    """Return the data of each name's checkpoint, its token and whether it is restored, as JSON values."""
    async with holdfast.connect(url, key, timeout=60) as client:
        found = {name: (await client.get(name)).checkpoint for name in names}
    return {name: each and [each.data.decode(), each.token, each.restored] for name, each in found.items()}


async def jobs_of(admin: holdfast.admin.Admin, prefix: str) -> dict[str, Any]:
    """Return the last outcome of each job of the tenant ``shop``, whether it is running, and its run's window."""
    page = await admin.jobs("shop", prefix)
    assert not page.missing_groups
    return {job.name: [job.outcome, job.running, job.window_ms] for job in page.jobs}


async def count_stragglers(admin: holdfast.admin.Admin) -> int:
    """Return the number of stragglers, once the leaders of all shard groups have reported theirs."""
    state = await admin.wait_until(lambda state: all(each.stragglers is not None for each in state.groups[1:]), 60)
    return sum(group.stragglers or 0 for group in state.groups)


async def refused_sessions(admin: holdfast.admin.Admin) -> int:
    """Return the number of sessions that the quota of the tenant ``limited`` has refused."""
    return (await anext(admin.usage("limited"))).refusals.get("sessions", 0)


async def contents(url: str, keys: dict[str, str]) -> dict[str, Any]:
    """Return everything that a sample cluster stores and that does not depend on the time, as JSON values."""
    found = await rows(url, keys["shop"], NAMES)
    async with holdfast.admin.connect(url, keys["operator"], timeout=60) as admin:
        found["tenants"] = {
            tenant.id: [tenant.number, tenant.display, tenant.quotas["rate"], [key.id for key in tenant.keys]]
            async for tenant in admin.tenants()
        }
        found["audit"] = [[each["seq"], each["action"], each["target"]] async for each in admin.audit()]
        history = await admin.history("early/past", "shop")
        found["history"] = [[past.token, past.metadata] for past in history.past]
        if "pooled" in keys:  # The samples of 0.5.0 have none of the following.
            found |= await rows(url, keys["shop"], COLLECTIONS)
            found["pooled"] = await rows(url, keys["pooled"], NAMES + COLLECTIONS)
            found["pools"] = {
                pool.name: [pool.groups, pool.tenants, pool.for_new_tenants] for pool in await admin.pools()
            }
            found["expiries"] = {key.id: [key.expires_ms, key.replaced] for key in (await admin.tenant("shop")).keys}
        if "paused" in keys:  # The samples have the following from 0.7.0 on.
            found["plans"] = {each.id: [each.plan, each.weight, each.state] async for each in admin.tenants()}
            found["reasons"] = [reason async for each in admin.audit() if (reason := each["after"].get("reason"))]
            found["endings"] = {
                name: [past.reason for past in (await admin.history(name, "shop")).past] for name in LOST_NAMES
            }
        if "limited" in keys:  # The samples have the following from 0.12.0 on.
            found |= await rows(url, keys["shop"], [SCHEDULED_JOB])
            found["refused"] = await refused_sessions(admin)
        if "sign-up" in keys:  # The samples have the following from 0.13.0 on.
            found |= await rows(url, keys["shop"], [*KEPT_NAMES, FAILED_JOB, RUNNING_JOB])
            found["checkpoints"] = await checkpoints_of(url, keys["shop"], KEPT_NAMES + SAVED_NAMES)
            found["jobs"] = await jobs_of(admin, "jobs/")
            found["roles"] = {key.name: key.role for key in (await admin.tenant("operator")).keys}
    return json.loads(msgspec.json.encode(found))


def has_restriction(data: Path) -> bool:
    """Return whether a journal of the sample machine restricts its tenant."""
    return any(pause_request([1], restricted=[1]) in journal.read_bytes() for journal in data.glob("**/journal-*"))


def audit_numbers(file: Path) -> tuple[list[int], int]:
    """Return the sequence numbers of an audit file's records and gaps, and the number of dropped records."""
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    ranges = [line.get("missing", [line["seq"]] * 2) for line in lines]
    numbers = [seq for first, last in ranges for seq in range(first, last + 1)]
    return numbers, sum(line.get("dropped", 0) for line in lines)


def named(value: object) -> Any:
    """Return a struct as JSON values, with the names of its fields."""
    if isinstance(value, msgspec.Struct):
        return {field: named(getattr(value, field)) for field in value.__struct_fields__}
    if isinstance(value, list | tuple):
        return [named(each) for each in value]
    if isinstance(value, dict):
        value = {key: named(each) for key, each in value.items()}
    return json.loads(msgspec.json.encode(value))
