"""API keys that expire, through real processes and every interface."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import Conflict, Forbidden, Unauthenticated
from holdfast.v1 import locks_pb2
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.requests import KeyMade, RotateKey
from holdfast_common.protocol.limits import KEYS_PER_TENANT_MAX
from tests.router.grpc.calling import Api

pytestmark = [pytest.mark.long, pytest.mark.guarantee]
SHAPE = Shape(nodes=1, groups=1, replicas=1)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=SHAPE) as cluster:
        yield cluster


@pytest.fixture
async def admin(cluster: LocalCluster) -> AsyncIterator[holdfast.admin.Admin]:
    async with holdfast.admin.connect(cluster.url, cluster.api_key) as admin:
        yield admin


def http_client(cluster: LocalCluster, key: str) -> httpx.AsyncClient:
    headers = {"authorization": f"Bearer {key}", "origin": cluster.http_url}
    return httpx.AsyncClient(base_url=cluster.http_url, headers=headers, timeout=30)


async def test_expiry_ends_open_connections_and_rejects_new_ones(
    cluster: LocalCluster, admin: holdfast.admin.Admin
) -> None:
    key = (await admin.create_key()).api_key
    async with (
        asyncio.timeout(50),
        http_client(cluster, key) as http,
        http.stream("POST", "/v1/hold", json={"name": "streamed"}) as stream,
        grpc.aio.insecure_channel(cluster.grpc_address) as channel,
    ):
        (await http.post("/console/session", json={"api_key": key})).raise_for_status()
        watch = Api(channel, key).locks("Watch", locks_pb2.WatchRequest(name="watched"))
        await watch.read()
        reader, writer = await asyncio.open_connection(*cluster.resp_address.split(":"))
        writer.write(f"*2\r\n$4\r\nAUTH\r\n${len(key)}\r\n{key}\r\n".encode())
        assert await reader.readline() == b"+OK\r\n"

        await admin.rotate_key(key, overlap=0.3)

        assert await reader.read() == b""
        writer.close()
        assert b"key expired" in await stream.aread()
        with pytest.raises(grpc.aio.AioRpcError, match="key expired"):
            await watch.read()
        for path in ("/v1/locks", "/console/activity", "/metrics"):
            response = await http.get(path)
            assert (response.status_code, "key expired" in response.text) == (401, True)
    with pytest.raises(Unauthenticated, match="key expired"):
        await holdfast.connect(cluster.url, key)


async def test_successor_continues_the_requests_holds_and_sessions_of_the_old_key(
    cluster: LocalCluster, admin: holdfast.admin.Admin
) -> None:
    async def post(key: str, path: str, **body: object) -> dict:
        async with http_client(cluster, key) as http:
            return (await http.post(path, json=body, headers={"idempotency-key": path})).raise_for_status().json()

    old = new = (await admin.create_key()).api_key
    session = (await post(old, "/v1/sessions", ttl_ms=60_000))["session"]
    grant = await post(old, "/v1/acquire", name="kept", session=session)
    for _ in range(2):
        new = (await admin.rotate_key(new, overlap=3600)).api_key
    await admin.revoke_key(old)
    assert (await post(new, "/v1/acquire", name="kept", session=session))["token"] == grant["token"]
    await post(new, f"/v1/sessions/{session}/keepalive")
    await post(new, "/v1/release", lock_id=grant["lock_id"])
    assert not (await admin.lock("kept")).holders


def test_commands_and_metrics_warn_of_an_expiry_that_survives_a_restart(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in {**cluster.environment, "HOLDFAST_OPERATOR_KEY": ""}.items():
        monkeypatch.setenv(name, value)

    def run(command: str, code: int = 0):
        assert run_program(command.split()) == code
        return capsys.readouterr()

    for lifetime in ("soon", "0", "9999d"):
        assert "expires" in run(f"key create worker --expires {lifetime}", 64).err
    old = json.loads(run("key create worker --expires 90d --json").out)["key"]["id"]
    assert old not in run("key list").err
    new = json.loads(run(f"key rotate {old} --overlap 1h --expires 7d --json").out)["key"]["id"]
    cluster.kill(1)
    cluster.restart(1)
    cluster.restart_router()
    warnings = run("key list").err
    assert f"key {old} was replaced and expires at" in warnings
    assert f"holdfast key rotate {new}" in warnings
    for key in (cluster.api_key, cluster.operator_key):
        page = httpx.get(f"{cluster.http_url}/metrics", headers={"authorization": f"Bearer {key}"}, timeout=30).text
        assert f'key="{old}",replaced="true"' in page
        assert f'key="{new}",replaced="false"' in page


def test_rotate_warns_only_if_the_calling_key_shortens_the_lifetime(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(caller: str, command: str) -> tuple[str, bool]:
        for name, value in {**cluster.environment, "HOLDFAST_OPERATOR_KEY": "", "HOLDFAST_API_KEY": caller}.items():
            monkeypatch.setenv(name, value)
        assert run_program(command.split()) == 0
        output = capsys.readouterr()
        return output.out.strip(), "shorter lifetime" in output.err

    key, _ = run(cluster.api_key, "key create rotator --role admin --expires 90d")
    for caller in (cluster.api_key, cluster.operator_key, None):
        key, has_warned = run(caller or key, f"key rotate {key} --overlap 0")
        assert has_warned == (caller is None)


def test_recovery_skips_an_operator_key_that_has_expired() -> None:
    async def rotate() -> None:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            await admin.rotate_key(cluster.operator_key, overlap=0.001)

    with LocalCluster(shape=SHAPE) as cluster:
        asyncio.run(rotate())
        assert run_program(["key", "recover", "--formation", str(cluster.formation)]) == 0


async def test_refused_lifetime_says_who_can_extend_the_key(cluster: LocalCluster, admin: holdfast.admin.Admin) -> None:
    own = await admin.create_key(role="admin", expires=3600)
    async with holdfast.admin.connect(cluster.url, own.api_key) as expiring:
        with pytest.raises(Forbidden, match="of this tenant or of the operator, can extend the key"):
            await expiring.rotate_key(own.key.id, overlap=0, expires=7200)
        assert (await expiring.rotate_key(own.key.id, overlap=0)).key.expires_ms == own.key.expires_ms


class ClusterAtLevel10(LocalCluster):
    def _create_node_process(self, number, name):
        file = self.directory / name / "formation.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"first_level": 10, "requires": 10}))
        process = super()._create_node_process(number, name)
        process.arguments.remove("--raise-level")
        return process


async def test_expiring_key_replaces_a_permanent_key_before_level_11() -> None:
    with ClusterAtLevel10(shape=SHAPE) as cluster:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as operator:
            with pytest.raises(Conflict, match="needs level 11"):
                await operator.create_key("operator", role="tenants")
            own = await operator.create_key("default", role="admin", expires=3600)
            async with holdfast.admin.connect(cluster.url, own.api_key) as expiring:
                new = await expiring.rotate_key(cluster.api_key, overlap=0)
                assert own.key.expires_ms - 2000 < new.key.expires_ms <= own.key.expires_ms
                assert {each.id for each in (await expiring.tenant()).keys} == {own.key.id, new.key.id}
            assert (await operator.suspend_tenant("default", reason="unpaid")).state == "suspended"


async def test_refused_rotation_without_a_lifetime_names_a_way_that_works(cluster: LocalCluster) -> None:
    async with holdfast.admin.connect(cluster.url, cluster.operator_key) as operator:
        temporary = await operator.create_key("operator", role="admin", expires=3600)
        async with holdfast.admin.connect(cluster.url, temporary.api_key) as expiring:
            with pytest.raises(Conflict, match=r"let the key rotate itself.*holdfast key recover"):
                await expiring.rotate_key(cluster.operator_key, overlap=0)
        first = (await operator.create_tenant("full")).api_key
        for _ in range(KEYS_PER_TENANT_MAX - 1):
            await operator.create_key("full")
        with pytest.raises(Conflict, match="revoke one, or end the old key with an overlap of 0"):
            await operator.rotate_key(first, overlap=60)
        await operator.rotate_key(first, overlap=0)


async def test_overlap_is_required_over_http_but_not_on_the_sdk_port(
    cluster: LocalCluster, admin: holdfast.admin.Admin
) -> None:
    key = (await admin.create_key()).key.id
    async with http_client(cluster, cluster.api_key) as http:
        schemas = (await http.get("/openapi.json")).json()["components"]["schemas"]
        assert "overlap_ms" in schemas["AdminRotateKey"]["required"]
        response = await http.post("/v1/admin", json={"type": "key.rotate", "key": key, "overlap_ms": None})
        assert '"overlap_ms": 0 if the key has leaked' in response.json()["detail"]
    await admin._request(RotateKey(key), KeyMade)  # This is how 0.12.0 sends an overlap of 0.
    assert key not in [each.id for each in (await admin.tenant()).keys]
