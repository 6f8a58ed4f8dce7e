"""HTTP sessions are shared between the routers of the last release and the current routers."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import uuid

import httpx
import pytest

from tests.support.polling import wait_until
from tests.support.ports import free_addresses

from ..integration.running import HOLDFAST
from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import form_with

pytestmark = pytest.mark.long


def start(stack, release, *arguments):
    command = [HOLDFAST, *map(str, arguments)]
    process = stack.enter_context(subprocess.Popen(command, env=release, stdout=subprocess.PIPE))
    stack.callback(process.kill)
    return process


def router(stack, release, data, key):
    process = start(stack, release, "router", "--formation", data / "formation.json", "--listen", "127.0.0.1:0")
    address = json.loads(process.stdout.readline())["http"]
    headers = {"Authorization": f"Bearer {key}"}
    http = stack.enter_context(httpx.Client(base_url=f"http://{address}", headers=headers, timeout=30))
    wait_until(lambda: http.get("/v1/sessions").is_success, "the router serves", 60)
    return http


def test_session_from_either_router_is_served_by_both(tmp_path):
    old, data = environment_of(check_out(LAST_RELEASE, tmp_path / "old")), tmp_path / "cluster"
    key = form_with(old, "--nodes", *free_addresses(1), "--replicas", "1", "--out", str(data))["api_key"]
    with contextlib.ExitStack() as stack:
        start(stack, os.environ, "node", "run", "--data", data / "node-1")
        routers = [router(stack, release, data, key) for release in (old, os.environ)]
        for first, second in (routers, routers[::-1]):
            for headers in ({}, {"Idempotency-Key": uuid.uuid4().hex}):
                session = first.post("/v1/sessions", json={}, headers=headers).json()["session"]
                names = [f"name/{number}" for number in range(8)]
                for name, http in zip(names, [first, second] * 4, strict=True):
                    http.post("/v1/acquire", json={"name": name, "session": session}).raise_for_status()
                seen = ""
                for http in (second, first):
                    kept = http.post(f"/v1/sessions/{session}/keepalive", json={"seen": seen}).json()
                    assert sorted(lock["name"] for lock in kept.get("locks", ())) == ([] if seen else names)
                    seen = kept["seen"]
                second.delete(f"/v1/sessions/{session}").raise_for_status()
                for http in routers:
                    assert http.post(f"/v1/sessions/{session}/keepalive", json={}).json()["code"] == "session-lost"
