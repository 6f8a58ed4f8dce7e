"""A node process and in-process routers, so that tests can call a router's interfaces directly."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec

from holdfast_common.protocol.tenants import KeyRole
from holdfast_common.servers.formation import read_formation
from holdfast_router.operations import Caller
from holdfast_router.process import Router
from tests.shard.node.processes import NodeProcess, run
from tests.support.ports import free_addresses
from tests.support.tenants import key_of, key_text, tenant_of

READER, LOCKER, PREFIXED, OTHER = (key_text(name) for name in ("reader", "locker", "prefixed", "other"))


class Node:
    """A node with two lock groups by default. Tenant 1 has an API key for every role, and tenant 2 has one key."""

    def __init__(self, root: Path, groups: int = 2) -> None:
        (address,) = free_addresses(1)
        formed = json.loads(
            run("form", "--nodes", address, "--groups", str(groups), "--replicas", "1", "--out", str(root)).stdout
        )
        self.key: str = formed["api_key"]
        self.operator_key: str = formed["operator_key"]
        self.root = root
        for path in (root / "formation.json", root / "node-1" / "formation.json"):
            formation: dict[str, Any] = json.loads(path.read_text())
            (first,) = [tenant for tenant in formation["tenants"] if tenant[0] == 1]
            first[7] += [
                msgspec.to_builtins(key_of(READER, KeyRole.READ, name="reader")),
                msgspec.to_builtins(key_of(LOCKER, KeyRole.LOCKS, name="locker")),
                msgspec.to_builtins(key_of(PREFIXED, KeyRole.ADMIN, "mine/", name="prefixed")),
            ]
            formation["tenants"].append(msgspec.to_builtins(tenant_of(2, key_of(OTHER))))
            path.write_text(json.dumps(formation))
        self.process = NodeProcess(root / "node-1")

    async def router(self, **options: Any) -> Router:
        """Start another router for this node and wait until it is ready. The caller must close it."""
        router = Router(read_formation(self.root / "formation.json"), **options)
        async with asyncio.timeout(20):
            while not router.is_fully_ready:
                await asyncio.sleep(0.01)
        return router

    def caller(self, router: Router, key: str = "", request: bytes = b"") -> Caller:
        return router.operations.caller(key or self.key, "127.0.0.1", request)
