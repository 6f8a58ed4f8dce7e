"""An operator key with the role ``tenants``, against every administrative request and every HTTP path."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from typing import get_args
from unittest.mock import Mock

import httpx
import msgspec
import pytest

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import Forbidden
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.backup import BackupRequest
from holdfast_common.protocol.admin.requests import AdminRequest, Done
from holdfast_router.console.service import Console
from tests.support.history import WITH_HISTORY

pytestmark = [pytest.mark.long, pytest.mark.guarantee]
DOCS = Path(__file__).parents[4] / "docs"
PUBLIC_PATHS = {"/", "/console", "/console/", "/healthz", "/readyz"}
CONSOLE_PATHS = {f"/console/{name}" for name in ("session", "plans", "tenants", "totals", "activity", "usage.csv")}


def section(page: str, heading: str) -> str:
    return (DOCS / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        yield cluster


@pytest.fixture
def key(cluster, monkeypatch, capfd):
    """Create the key as the manual does, and make it the operator key of the environment."""
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    (command,) = re.findall(r"```sh\nholdfast (.*)", section("operations/tenants.md", "A sign-up program"))
    assert run_program(command.split()) == 0
    key = capfd.readouterr().out.strip()
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", key)
    return key


def example_of(kind):
    fields = [each for each in msgspec.inspect.type_info(kind).fields if each.required]
    return kind(**{each.name: "a" if isinstance(each.type, msgspec.inspect.StrType) else 1 for each in fields})


async def test_sign_up_program_of_the_manual_creates_a_tenant_that_the_key_can_manage(cluster, key):
    (program,) = re.findall(r"```python\n(.*?)```", section("operations/tenants.md", "A sign-up program"), re.S)
    first = (await asyncio.to_thread(subprocess.check_output, [sys.executable, "-c", program], text=True)).strip()
    async with holdfast.admin.connect(cluster.url, first) as customer:
        assert (await customer.tenant()).display == "The Corner Bakery"
    async with holdfast.admin.connect(cluster.url, key) as admin:
        worker = await admin.create_key("bakery")
        await admin.revoke_key((await admin.rotate_key(worker.api_key, overlap=0)).api_key)
        assert first.split("_")[1] in [each.key for each in await admin.key_usage("bakery")]
        assert (await admin.set_tenant("bakery", plan="standard")).plan == "standard"
        for change in (admin.suspend_tenant, admin.resume_tenant, admin.suspend_tenant, admin.delete_tenant):
            await change("bakery")


def test_key_applies_a_file_and_reads_usage(key, tmp_path):
    (tmp_path / "tenants.toml").write_text('[tenants.blog]\nplan = "free"')
    assert run_program(["tenant", "apply", str(tmp_path / "tenants.toml")]) == run_program(["usage"]) == 0


async def test_key_neither_changes_nor_sees_the_operators_keys(cluster, key):
    async with holdfast.admin.connect(cluster.url, key) as admin:
        for call in (
            admin.create_key("operator", role="admin"), admin.create_key("operator", role="tenants"),
            admin.rotate_key(key, overlap=0), admin.rotate_key(cluster.operator_key, overlap=0), admin.revoke_key(key),
            admin.set_tenant("operator", display="Mine"), admin.suspend_tenant("operator"),
        ):  # fmt: skip
            with pytest.raises(Forbidden, match="cannot change the operator"):
                await call
        own = [key.split("_")[1]]
        assert [each.id for each in (await admin.tenant("operator")).keys] == own
        assert [each.key for each in await admin.key_usage("operator")] == own


async def test_every_request_that_the_reference_does_not_list_is_refused(cluster, key):
    listed = set(re.findall(r"`(\w+\.\w+)`", section("reference/tenants.md", "The role `tenants`")))
    allowed = set()
    async with httpx.AsyncClient(base_url=cluster.http_url, headers={"Authorization": f"Bearer {key}"}) as http:
        for kind in get_args(AdminRequest):
            response = await http.post("/v1/admin", json=msgspec.to_builtins(example_of(kind)))
            if response.status_code != 403:
                allowed.add(kind.__struct_config__.tag)
    assert allowed == listed
    async with holdfast.admin.connect(cluster.url, key) as admin:
        for kind in get_args(BackupRequest):
            with pytest.raises(Forbidden, match="role tenants"):
                await admin._request(example_of(kind), Done)


def test_status_is_refused(key, capfd):
    assert run_program(["status"]) == 77
    assert "role tenants" in capfd.readouterr().err


def test_every_http_path_except_administration_and_the_tenant_pages_is_refused(cluster, key):
    headers = {"Authorization": f"Bearer {key}", "Origin": cluster.http_url}
    with httpx.Client(base_url=cluster.http_url, headers=headers, timeout=30) as http:
        http.post("/console/session", json={"api_key": key}).raise_for_status()
        routes = [(method, path) for path, each in http.get("/openapi.json").json()["paths"].items() for method in each]
        routes += [("GET", "/metrics"), *(route[:2] for route in Console.handlers(Mock()) if route[0] == "GET")]
        allowed = {
            path
            for method, path in routes
            if not path.endswith((".js", ".css", ".svg"))
            and "role tenants" not in http.request(method, re.sub("{.*?}", "a", path)).text
        }
        assert allowed == PUBLIC_PATHS | CONSOLE_PATHS | {"/v1/admin"}
        for path in CONSOLE_PATHS:
            assert cluster.operator_key.split("_")[1] not in http.get(path).raise_for_status().text
