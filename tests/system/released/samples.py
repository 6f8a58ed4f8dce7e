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
from tests.support.polling import wait_until

from ..integration.running import HOLDFAST

SAMPLES = Path(__file__).with_name("samples")
PORTS = range(19_401, 19_406)
"""The ports of the samples' nodes, which their files contain. No test and no local cluster picks one of them."""
PREFIXES = ("early", "late")
"""The prefixes of the names that were written before and after the cluster grew."""
NAMES = [
    f"{prefix}/{kind}" for prefix in PREFIXES for kind in ("held", "shared", "session", "gate", "job", "offer", "key")
]


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python 3.11.2 has no filters.
        files.extractall(directory)


@contextmanager
def reserved_ports() -> Iterator[None]:
    """Wait until no other test on this machine uses the ports. Raise ``OSError`` if another program does."""
    with Path(tempfile.gettempdir(), "holdfast-samples.lock").open("a") as file:
        wait_until(lambda: _try_lock(file.fileno()), "another test to free the samples' ports", 300)
        for port in PORTS:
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
    """Run a restored cluster of one node, and yield its URL."""
    with ExitStack() as stack:
        stack.enter_context(running("node", "run", "--data", restored / "node-1"))
        router = running("router", "--formation", restored / "formation.json", "--listen", "127.0.0.1:0")
        yield f"holdfast://{stack.enter_context(router)['address']}"


async def contents(url: str, keys: dict[str, str]) -> dict[str, Any]:
    """Return everything that a sample cluster stores and that does not depend on the time, as JSON values."""
    found: dict[str, Any] = {}
    async with holdfast.connect(url, keys["shop"], timeout=60) as client:
        for name in NAMES:
            info = await client.get(name)
            found[name] = {
                "holders": [
                    [each.token, each.shared, each.session, each.metadata.decode(), each.key, each.redis_type]
                    for each in info.holders
                ],
                "marks": {mark.kind: mark.value for mark in info.marks},
            }
    async with holdfast.admin.connect(url, keys["operator"], timeout=60) as admin:
        found["tenants"] = {
            tenant.id: [tenant.number, tenant.display, tenant.quotas["rate"], [key.id for key in tenant.keys]]
            async for tenant in admin.tenants()
        }
        found["audit"] = [[each["seq"], each["action"], each["target"]] async for each in admin.audit()]
        history = await admin.history("early/past", "shop")
        found["history"] = [[past.token, past.metadata] for past in history.past]
    return json.loads(msgspec.json.encode(found))


def named(value: object) -> Any:
    """Return a struct as JSON values, with the names of its fields."""
    if isinstance(value, msgspec.Struct):
        return {field: named(getattr(value, field)) for field in value.__struct_fields__}
    if isinstance(value, list | tuple):
        return [named(each) for each in value]
    return json.loads(msgspec.json.encode(value))
