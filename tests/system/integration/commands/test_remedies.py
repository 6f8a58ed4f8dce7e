"""Common mistakes get an error that starts with the remedy, and ``key revoke`` shows what a key leaves behind."""

import http.client
import json
import re
import socket
import ssl
import time

import msgspec
import pytest
import redis

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import InvalidArgument, NotFound, QuotaExceeded, Unavailable
from holdfast_cli.program import run_program
from holdfast_router.http.problem_details import details_of


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1), tls=True) as cluster:
        yield cluster


@pytest.fixture
def trust(cluster):
    return ssl.create_default_context(cafile=cluster.authority)


@pytest.fixture
def run(cluster, monkeypatch, capfd):
    """Return a function that runs a command, by default as the operator, and returns its output and its messages."""

    def run(line, code=0, key=None):
        monkeypatch.setenv("HOLDFAST_API_KEY", key or cluster.api_key)
        monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", "" if key else cluster.operator_key)
        actual = run_program(line.split())
        output, messages = capfd.readouterr()
        assert actual == code, messages
        return output.strip(), messages

    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    return run


def id_of(key):
    return key.split("_")[1]


def listed(messages):
    return set(re.findall(r"still valid: key (\w+)", messages))


def post(cluster, trust, key, path, body):
    connection = http.client.HTTPSConnection(cluster.http_url.removeprefix("https://"), context=trust, timeout=30)
    try:
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.load(response)["detail"]
    finally:
        connection.close()


@pytest.mark.parametrize(("method", "size"), [("GET", 0), ("HEAD", 0), ("POST", 100_000), ("PROPFIND", 0)])
def test_http_request_on_the_sdk_port_is_told_the_http_port(cluster, trust, method, size):
    request = f"{method} /v1/status HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n".encode() + bytes(size)
    trust.set_alpn_protocols(["h2", "http/1.1"])
    with trust.wrap_socket(socket.create_connection(cluster.address, 30), server_hostname=cluster.address[0]) as stream:
        stream.sendall(request)
        with http.client.HTTPResponse(stream, method=method) as response:
            response.begin()
            assert (response.status, response.getheader("content-type")) == (400, "application/problem+json")
            body = response.read()
    text = f"Use port {cluster.http_url.rpartition(':')[2]} for HTTP. This port is for Holdfast's SDKs."
    assert body == (b"" if method == "HEAD" else msgspec.json.encode(details_of(InvalidArgument(text))))


def test_redis_client_on_the_sdk_port_is_told_the_redis_port(cluster):
    port = cluster.resp_address.rpartition(":")[2]
    with (
        redis.Redis(*cluster.address, password=cluster.api_key, ssl=True, ssl_ca_certs=cluster.authority) as client,
        pytest.raises(redis.RedisError, match=f"Use port {port} for Redis. This port is for Holdfast's SDKs"),
    ):
        client.ping()


def test_used_up_quota_starts_with_the_remedy(run):
    key, _ = run("tenant create full --quota held=0")
    _, messages = run("lock a -- true", 69, key)
    assert messages.startswith("holdfast: release locks that are not needed, or ask the operator to raise the quota")
    assert "the quota 'held' is used up: the tenant's limit is 0" in messages


def test_quota_error_can_be_rebuilt_from_its_message():
    error = QuotaExceeded("held", 10, shared_out=True)
    assert error.args == ("the quota 'held' is used up: the tenant's limit is 10",)
    for message in (error.args[0], str(error)):
        rebuilt = QuotaExceeded(message)
        assert (rebuilt.which, rebuilt.limit, str(rebuilt)) == ("held", 10, str(error))


def test_read_only_key_is_told_which_role_to_use(cluster, trust, run):
    key, _ = run("key create reader --role read", key=cluster.api_key)
    assert run("lock a -- true", 77, key)[1].startswith("holdfast: use an API key with the role locks")
    assert run("key create other", 77, key)[1].startswith("holdfast: use an API key with the role admin")
    status, detail = post(cluster, trust, key, "/v1/admin", {"type": "key.revoke", "key": id_of(key)})
    assert (status, detail.startswith("use an API key with the role admin")) == (403, True), detail


@pytest.mark.parametrize(("typed", "valid"), [("Data_Science", "data-science"), ("_Café 2.", "cafe-2")])
async def test_invalid_tenant_id_starts_with_its_valid_form(cluster, trust, typed, valid):
    remedy = f"use a tenant id such as '{valid}': "
    async with cluster.admin() as admin:
        with pytest.raises(InvalidArgument, match=f"^{remedy}"):
            await admin.create_tenant(typed)
        with pytest.raises(NotFound, match=f"^{remedy}"):
            await admin.tenant(typed)
    status, detail = post(cluster, trust, cluster.operator_key, "/v1/admin", {"type": "tenant.create", "id": typed})
    assert (status, detail.startswith(remedy)) == (400, True), detail


async def test_no_tenant_id_is_suggested_for_a_secret_or_for_another_mistake(cluster):
    async with cluster.admin() as admin:
        for secret in (cluster.api_key, cluster.api_key.split("_", 2)[2]):
            with pytest.raises(NotFound, match=r"^a tenant id must"):
                await admin.tenant(secret)
        with pytest.raises(InvalidArgument, match=r"^(?!use a tenant id)"):
            await admin.create_tenant("fine", weight=0)


async def test_plain_url_to_a_tls_router_starts_with_the_remedy(cluster):
    url = cluster.url.replace("holdfasts:", "holdfast:")
    remedy = "^if the router uses TLS, the URL must start with holdfasts://; (?!.*holdfasts://)"
    with pytest.raises(Unavailable, match=remedy):
        await holdfast.connect(url, cluster.api_key, timeout=3)
    for each in (url, f"{url},localhost:{cluster.address[1]}"):
        with pytest.raises(Unavailable, match=remedy):
            await holdfast.admin.connect(each, cluster.api_key)
        with pytest.raises(Unavailable, match=remedy):
            holdfast.cluster.fetch_status(each, cluster.api_key)


def test_revoke_lists_the_valid_keys_that_came_from_the_key(run):
    first, _ = run("tenant create leaky --plan unlimited")
    leaked, _ = run("key create leaked --role admin", key=first)
    child, _ = run("key create child --role admin", key=leaked)
    grandchild, _ = run("key create grandchild", key=child)
    rotated, _ = run(f"key rotate {id_of(run('key create other', key=first)[0])} --overlap 0", key=leaked)
    run("key create unrelated", key=first)
    run("key create brief --expires 1s", key=leaked)
    expired_at = time.monotonic() + 1.1
    run(f"key revoke {id_of(child)}", key=first)
    time.sleep(max(expired_at - time.monotonic(), 0))  # The brief key expires in real time.
    output, messages = run(f"key revoke {leaked}", key=first)
    assert (output, listed(messages)) == ("", {id_of(grandchild), id_of(rotated)})
    assert "only the recent records" in messages


def test_revoke_of_an_operator_key_lists_the_first_keys_of_its_tenants(run):
    leaked, _ = run("key create leaked --tenant operator --role admin")
    first, _ = run("tenant create planted", key=leaked)
    child, _ = run("key create child --role admin", key=first)
    grandchild, _ = run("key create grandchild", key=child)
    run("key create other", key=run("key create unrelated --tenant planted --role admin")[0])
    assert listed(run(f"key revoke {id_of(leaked)}")[1]) == {id_of(first), id_of(child), id_of(grandchild)}


def test_key_that_revokes_itself_succeeds_and_says_how_to_search(cluster, run):
    key, _ = run("key create own --role admin", key=cluster.api_key)
    assert f"holdfast audit --key-id {id_of(key)}" in run(f"key revoke {id_of(key)}", key=key)[1]
