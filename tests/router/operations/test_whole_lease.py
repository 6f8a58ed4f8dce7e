"""Tests that a lease starts whole after a wait, over HTTP and gRPC."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import grpc
import httpx
import pytest
from google.protobuf.duration_pb2 import Duration

from holdfast.v1.locks_pb2 import AcquireRequest
from holdfast_router.operations.requests import Acquire, Release
from tests.router.grpc.calling import Api
from tests.router.routers import Node

from .test_given_up import until

TTL_S, WAIT_S = 12, 1
TIMES = {"ttl_ms": 1000 * TTL_S, "wait_ms": 60_000}
BODIES: dict[str, dict[str, Any]] = {
    "acquire": {"name": "acquire", **TIMES},
    "hold": {"name": "hold", "resumable": True, **TIMES},
    "claim": {"names": ["claim"], **TIMES},
    "once": {"name": "once", "every_ms": 60_000, **TIMES},
    "campaign": {"name": "campaign", **TIMES},
    "batch": {"operations": [{"op": "acquire", "name": name, **TIMES} for name in ("free", "batch")]},
}


@pytest.mark.usefixtures("steady_clock")
async def test_every_kind_of_grant_starts_whole_after_a_wait(node: Node) -> None:
    async with AsyncExitStack() as stack:
        router = await node.router()
        stack.push_async_callback(router.close)
        await router.listen_http("127.0.0.1", 0, None)
        await router.listen_grpc("127.0.0.1", 0, None)
        assert router.http is not None
        assert router.grpc is not None
        headers = {"Authorization": f"Bearer {node.key}", "Accept": "application/vnd.holdfast.grant+json, */*"}
        http = httpx.AsyncClient(base_url=f"http://{router.http.address}", headers=headers, timeout=30)
        await stack.enter_async_context(http)
        api = Api(await stack.enter_async_context(grpc.aio.insecure_channel(router.grpc.address)), node.key)
        names = [*BODIES, "grpc"]
        blockers = [await router.operations.acquire(node.caller(router), Acquire(name=name)) for name in names]
        posts = asyncio.gather(*(http.post(f"/v1/{path}", json=body) for path, body in BODIES.items()))
        request = AcquireRequest(name="grpc", ttl=Duration(seconds=TTL_S), wait=Duration(seconds=60))
        call = asyncio.ensure_future(api.locks("Acquire", request))
        for name in names:
            await until(node, router, name, held=True, waiters=int(name != "claim"))
        await asyncio.sleep(WAIT_S)
        for blocker in blockers:
            await router.operations.release(node.caller(router), Release(lock_id=blocker.lock_id))
        *grants, batch = [response.json() for response in await posts]
        # The durations count from the request, so they exceed the TTL only after a renewal.
        for grant in [*grants, *(each["result"] for each in batch["results"])]:
            assert grant["expires_in_ms"] > 1000 * TTL_S, grant
        assert (await call).grant.expires_in.ToMilliseconds() > 1000 * TTL_S
