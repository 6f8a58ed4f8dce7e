"""An administrative request runs once, although its retry reaches a router of another release."""

from __future__ import annotations

import contextlib
import os
import uuid

import pytest

from tests.support.ports import free_addresses

from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import form_with
from .test_sessions import router, start

pytestmark = pytest.mark.long


def test_retry_at_a_router_of_another_release_creates_nothing(tmp_path):
    old, data = environment_of(check_out(LAST_RELEASE, tmp_path / "old")), tmp_path / "cluster"
    keys = form_with(old, "--nodes", *free_addresses(1), "--replicas", "1", "--out", str(data))
    with contextlib.ExitStack() as stack:
        start(stack, os.environ, "node", "run", "--data", data / "node-1")
        routers = [router(stack, release, data, keys["api_key"]) for release in (old, os.environ)]
        for tenant, (first, second) in {"a": routers, "b": routers[::-1]}.items():
            for request in ({"type": "key.create", "tenant": "default"}, {"type": "tenant.create", "id": tenant}):
                headers = {"Authorization": f"Bearer {keys['operator_key']}", "Idempotency-Key": uuid.uuid4().hex}
                first.post("/v1/admin", json=request, headers=headers).raise_for_status()
                retry = second.post("/v1/admin", json=request, headers=headers)
                assert "an earlier attempt of this request succeeded" in retry.text
