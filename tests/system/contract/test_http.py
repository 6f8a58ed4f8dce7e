"""Behavior specific to HTTP: idempotency keys, entity tags, limits, error responses and the OpenAPI document."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
import jsonschema_rs
import pytest
from msgspec import Struct

from holdfast.cluster import LocalCluster
from holdfast_common.protocol.admin.requests import ListTenants, RevokeKey
from holdfast_router.http.endpoints import ENDPOINTS
from holdfast_router.operations import requests as ask

from .conftest import client_of

EXAMPLES_AT_LENGTH = 200


async def acquired(http: httpx.AsyncClient, name: str, **given: Any) -> dict[str, Any]:
    answer = await http.post("/v1/acquire", json={"name": name, **given})
    assert answer.status_code == 200
    found: dict[str, Any] = answer.json()
    return found


async def waiters(http: httpx.AsyncClient, name: str, count: int) -> None:
    async with asyncio.timeout(10):
        while (await http.get(f"/v1/locks/{quote(name, safe='')}")).json()["waiters"] != count:
            await asyncio.sleep(0.01)


# Idempotency.


async def test_repeated_idempotency_key_replays_first_response(http: httpx.AsyncClient) -> None:
    asked = {"name": "idempotent", "ttl_ms": 20_000}
    first, again = [await http.post("/v1/acquire", json=asked, headers={"Idempotency-Key": "one"}) for _ in range(2)]
    assert (first.status_code, again.status_code, again.json()["token"]) == (200, 200, first.json()["token"])
    assert (first.headers.get("idempotent-replayed"), again.headers["idempotent-replayed"]) == (None, "true")
    assert again.json()["expires_in_ms"] <= first.json()["expires_in_ms"]
    other = await http.post("/v1/acquire", json={"name": "another"}, headers={"Idempotency-Key": "one"})
    assert (other.status_code, other.json()["code"]) == (422, "idempotency-key-reused")
    blank = await http.post("/v1/acquire", json=asked, headers={"Idempotency-Key": "a b"})
    assert blank.status_code == 400
    quoted = await http.post("/v1/acquire", json={"name": "quoted"}, headers={"Idempotency-Key": '"a b"'})
    assert quoted.status_code == 200


async def test_grant_without_a_stream_matches_the_openapi_document(http: httpx.AsyncClient) -> None:
    media_type = "application/vnd.holdfast.grant+json"
    response = await http.post(
        "/v1/hold",
        json={"name": "grant only", "resumable": True},
        headers={"Accept": f"{media_type}, text/event-stream; heartbeat=1", "Idempotency-Key": "grant-only"},
    )
    assert response.headers["holdfast-heartbeat"] == "500"
    # On a busy machine, the grant may follow a heartbeat.
    grant = json.loads(response.text.rpartition("event: granted\ndata: ")[2])
    document = (await http.get("/openapi.json")).json()
    described = document["paths"]["/v1/hold"]["post"]["responses"]["200"]
    assert "Holdfast-Heartbeat" in described["headers"]
    jsonschema_rs.validate({**described["content"][media_type]["schema"], "components": document["components"]}, grant)
    proof = {"lock_id": grant["lock_id"], "secret": grant["secret"]}
    assert (await http.post("/v1/release", json=proof)).status_code == 200


async def test_replayed_acquire_of_released_lock_returns_not_held(http: httpx.AsyncClient) -> None:
    key = {"Idempotency-Key": "gone"}
    grant = (await http.post("/v1/acquire", json={"name": "gone"}, headers=key)).json()
    many = {"operations": [{"op": "acquire", "name": f"gone/{at}"} for at in range(2)]}
    first = (await http.post("/v1/batch", json=many, headers={"Idempotency-Key": "many-gone"})).json()["results"]
    for lock_id in (grant["lock_id"], first[1]["result"]["lock_id"]):
        assert (await http.post("/v1/release", json={"lock_id": lock_id})).status_code == 200
    again = await http.post("/v1/acquire", json={"name": "gone"}, headers=key)
    assert (again.status_code, again.json()["code"]) == (409, "not-held")
    results = (await http.post("/v1/batch", json=many, headers={"Idempotency-Key": "many-gone"})).json()["results"]
    assert [result["status"] for result in results] == [200, 409]
    assert results[0]["result"]["token"] == first[0]["result"]["token"]
    assert results[1]["problem"]["code"] == "not-held"


async def test_retried_deletion_of_a_session_replays_the_success(http: httpx.AsyncClient) -> None:
    """A client that missed the first response must not conclude that its session had been lost earlier."""
    session = (await http.post("/v1/sessions", json={})).json()["session"]
    key = {"Idempotency-Key": "ended"}
    first, again = [await http.delete(f"/v1/sessions/{session}", headers=key) for _ in range(2)]
    assert (first.status_code, again.status_code, again.json()) == (200, 200, first.json())
    assert (first.headers.get("idempotent-replayed"), again.headers["idempotent-replayed"]) == (None, "true")
    another = await http.delete(f"/v1/sessions/{session}", headers={"Idempotency-Key": "ended-anew"})
    assert (another.status_code, another.json()["code"]) == (404, "session-lost")


async def test_every_mutating_operation_accepts_idempotency_key(http: httpx.AsyncClient) -> None:
    paths = (await http.get("/openapi.json")).json()["paths"]
    heeds = {
        operation["operationId"]
        for path in paths.values()
        for method, operation in path.items()
        if method != "get" and any(given.get("name") == "Idempotency-Key" for given in operation.get("parameters", ()))
    }
    exempt = {"get", "check", "resumeHold", "passGate", "saveCheckpoint"}
    assert {each.id for each in ENDPOINTS if each.method != "GET"} - heeds == exempt


async def test_duplicate_request_joins_waiting_original(http: httpx.AsyncClient) -> None:
    held = await acquired(http, "joined")
    asked, key = {"name": "joined", "wait_ms": 10_000}, {"Idempotency-Key": "two"}
    copies = [asyncio.create_task(http.post("/v1/acquire", json=asked, headers=key)) for _ in range(3)]
    await waiters(http, "joined", 1)
    await http.post("/v1/release", json={"lock_id": held["lock_id"]})
    answers = [(await copy).json() for copy in copies]
    assert len({answer["token"] for answer in answers}) == 1


# Waiting.


async def test_client_that_disconnects_leaves_queue(http: httpx.AsyncClient, cluster: LocalCluster) -> None:
    await acquired(http, "hung up")
    async with client_of(cluster, cluster.api_key) as other:
        waiting = asyncio.create_task(other.post("/v1/acquire", json={"name": "hung up", "wait_ms": 60_000}))
        await waiters(http, "hung up", 1)
        waiting.cancel()
    await waiters(http, "hung up", 0)


# A key that ends.


async def short_lived(http: httpx.AsyncClient) -> tuple[str, str]:
    """Create another key for the tenant, and return its id and the API key."""
    made = (await http.post("/v1/admin", json={"type": "key.create", "name": "short-lived"})).json()["result"]
    return made["key"]["id"], made["api_key"]


async def revoke(http: httpx.AsyncClient, key: str) -> None:
    revoked = await http.post("/v1/admin", json={"type": "key.revoke", "key": key})
    assert revoked.status_code == 200, revoked.text


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "waits"}], ids=["plain", "once"])
async def test_key_revocation_ends_waiting_requests_and_rejects_new_ones(
    http: httpx.AsyncClient, cluster: LocalCluster, headers: dict[str, str]
) -> None:
    held, (number, key) = await acquired(http, "revoked"), await short_lived(http)
    async with client_of(cluster, key) as other:
        asked = {"name": "revoked", "wait_ms": 60_000}
        copies = [asyncio.create_task(other.post("/v1/acquire", json=asked, headers=headers)) for _ in range(2)]
        await waiters(http, "revoked", 1 if headers else 2)
        await revoke(http, number)
        async with asyncio.timeout(10):
            answers = [await copy for copy in copies]
        found = {(answer.status_code, answer.json()["code"], answer.json()["definite"]) for answer in answers}
        assert found == {(401, "unauthenticated", True)}
        assert (await other.get("/v1/locks")).status_code == 401
    await waiters(http, "revoked", 0)
    await http.post("/v1/release", json={"lock_id": held["lock_id"]})
    again = await acquired(http, "revoked")
    await http.post("/v1/release", json={"lock_id": again["lock_id"]})


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "batch"}], ids=["plain", "once"])
async def test_key_revocation_releases_locks_of_unfinished_batch(
    http: httpx.AsyncClient, cluster: LocalCluster, headers: dict[str, str]
) -> None:
    held = await acquired(http, "in the way", ttl_ms=60_000)
    number, key = await short_lived(http)
    async with client_of(cluster, key) as other:
        operations = [{"op": "acquire", "name": "had"}, {"op": "acquire", "name": "in the way", "wait_ms": 60_000}]
        batch = asyncio.create_task(other.post("/v1/batch", json={"operations": operations}, headers=headers))
        await waiters(http, "in the way", 1)
        await until_held(http, "had", held=True)
        await revoke(http, number)
        answer = await batch
        assert (answer.status_code, answer.json()["definite"]) == (401, False), "others of its operations may be done"
    await until_held(http, "had", held=False)
    await waiters(http, "in the way", 0)
    await http.post("/v1/release", json={"lock_id": held["lock_id"]})


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "suspended"}], ids=["plain", "once"])
async def test_request_aborted_by_a_suspension_has_a_definite_outcome_only_if_fully_undone(
    cluster: LocalCluster, headers: dict[str, str]
) -> None:
    tenant = f"cut-off-{len(headers)}"
    async with client_of(cluster, cluster.operator_key) as operator:
        made = await operator.post("/v1/admin", json={"type": "tenant.create", "id": tenant})
        async with client_of(cluster, made.json()["result"]["api_key"]) as other:
            await acquired(other, "in the way", ttl_ms=60_000)
            operations = [{"op": "acquire", "name": "in the way", "wait_ms": 60_000}]
            cut_off = [
                asyncio.create_task(other.post(path, json=asked, headers={k: f"{v}{path}" for k, v in headers.items()}))
                for path, asked in (
                    ("/v1/acquire", {"name": "in the way", "wait_ms": 60_000}),
                    ("/v1/batch", {"operations": operations}),
                    ("/v1/locks/in%20the%20way/acquire", {"steal": True, "wait_ms": 60_000}),
                    ("/v1/hold", {"name": "in the way", "wait_ms": 60_000}),
                    ("/v1/hold", {"name": "in the way", "steal": True, "wait_ms": 60_000}),
                )
            ]
            await waiters(other, "in the way", 5)
            suspended = await operator.post("/v1/admin", json={"type": "tenant.suspend", "tenant": tenant})
            assert suspended.status_code == 200, suspended.text
            answers = [await each for each in cut_off]
    assert [(answer.status_code, answer.json()["definite"]) for answer in answers] == [
        (403, True),
        (403, False),
        (403, False),
        (403, True),
        (403, False),
    ]


@pytest.mark.parametrize(
    ("endpoint", "asked", "taken_back"),
    [
        ("acquire", None, True),
        ("acquire", ask.Acquire(name="a"), True),
        ("acquire", ask.Acquire(name="a", steal=True), False),
        ("get", ask.Get(name="a"), True),
        ("release", ask.Release(name="a", token=1), False),
        ("createSession", ask.CreateSession(), False),
        ("endSession", ask.EndSession(session="a"), False),
        ("administer", ListTenants(), True),
        ("administer", RevokeKey("a"), False),
    ],
)
def test_endpoints_report_whether_aborted_request_is_fully_undone(
    endpoint: str, asked: Struct | None, *, taken_back: bool
) -> None:
    (found,) = [each for each in ENDPOINTS if each.id == endpoint]
    assert found.cancels_cleanly(asked) is taken_back


async def until_held(http: httpx.AsyncClient, name: str, *, held: bool) -> None:
    async with asyncio.timeout(10):
        while (await http.get(f"/v1/locks/{name}")).json()["held"] is not held:
            await asyncio.sleep(0.01)


async def test_watch_ends_with_error_when_key_is_revoked(http: httpx.AsyncClient, cluster: LocalCluster) -> None:
    number, key = await short_lived(http)
    async with (
        client_of(cluster, key) as other,
        other.stream("GET", "/v1/watch", params={"name": "watched"}) as response,
        asyncio.timeout(10),
    ):
        lines = response.aiter_lines()
        while await anext(lines) != "event: lock":
            pass
        await revoke(http, number)
        last = [line async for line in lines if line]
    assert last[-2] == "event: problem"
    assert '"code":"unauthenticated"' in last[-1]


# Refusals.


@pytest.mark.parametrize(
    ("method", "path", "given", "status", "code"),
    [
        ("GET", "/nothing", {}, 404, "not-found"),
        ("PUT", "/v1/sessions", {}, 405, "method-not-allowed"),
        ("POST", "/v1/acquire", {"content": b"{}"}, 415, "unsupported-media-type"),
        ("POST", "/v1/acquire", {"json": {}, "headers": {"Content-Encoding": "gzip"}}, 415, "unsupported-media-type"),
        ("POST", "/v1/acquire", {"content": b"{", "headers": {"Content-Type": "application/json"}}, 400, "bad-request"),
        ("POST", "/v1/acquire", {"json": {"name": "a" * (1 << 20)}}, 413, "too-large"),
        ("POST", "/v1/acquire", {"json": {"name": "a", "color": "red"}}, 400, "invalid-argument"),
        ("POST", "/v1/locks/%FF/acquire", {"json": {}}, 400, "invalid-argument"),
        ("GET", "/v1/locks?limit=0", {}, 400, "invalid-argument"),
        ("GET", "/v1/locks?cursor=hfc1_AAAA", {}, 400, "invalid-argument"),
        ("GET", "/v1/locks?limit=1&limit=2", {}, 400, "invalid-argument"),
        ("DELETE", "/v1/sessions/hfs1_AAAA", {}, 400, "invalid-argument"),
        ("POST", "/v1/admin", {"json": {"type": "audit.list", "cursor": 10**30}}, 400, "invalid-argument"),
        ("POST", "/v1/admin", {"json": {"type": "lock.break", "name": "a", "token": -1}}, 400, "invalid-argument"),
    ],
)
async def test_invalid_request_gets_matching_status_and_problem_document(
    http: httpx.AsyncClient, method: str, path: str, given: dict[str, Any], status: int, code: str
) -> None:
    answer = await http.request(method, path, **given)
    assert (answer.status_code, answer.json()["code"]) == (status, code), answer.text
    assert answer.headers["content-type"] == "application/problem+json"
    if status == 405:
        assert {"GET", "POST"} <= {word.strip() for word in answer.headers["allow"].split(",")}


@pytest.mark.parametrize("given", [{}, {"Authorization": "Bearer hf_x"}, {"Authorization": "Basic aGY6eA=="}])
async def test_missing_or_invalid_key_gets_401_except_on_public_paths(
    cluster: LocalCluster, given: dict[str, str]
) -> None:
    async with httpx.AsyncClient(base_url=cluster.http_url) as http:
        answer = await http.get("/v1/locks", headers=given)
        assert (answer.status_code, answer.json()["code"]) == (401, "unauthenticated")
        assert answer.headers["www-authenticate"].startswith("Bearer")
        shown = given.get("Authorization", "").startswith("Bearer")
        assert ("Authorization: Bearer" in answer.json()["detail"]) is not shown, "what was left out is said"
        for path in ("/healthz", "/readyz", "/openapi.json", "/docs"):
            assert (await http.get(path)).status_code == 200


async def test_every_documented_v1_operation_requires_key(cluster: LocalCluster) -> None:
    async with httpx.AsyncClient(base_url=cluster.http_url) as http:
        paths = (await http.get("/openapi.json")).json()["paths"]
        asked = [(method, path) for path, methods in paths.items() if path.startswith("/v1/") for method in methods]
        assert len(asked) > 15
        for method, path in asked:
            answer = await http.request(method, re.sub(r"{\w+}", "a", path), json={})
            assert (answer.status_code, answer.json()["code"]) == (401, "unauthenticated"), (method, path)


async def test_throttled_response_says_when_to_retry(http: httpx.AsyncClient, cluster: LocalCluster) -> None:
    async with client_of(cluster, cluster.operator_key) as operator:
        asked = {"type": "tenant.create", "id": "slow", "quotas": {"rate": 5, "burst": 5}}
        made = await operator.post("/v1/admin", json=asked)
        assert made.status_code == 200, made.text
    async with client_of(cluster, made.json()["result"]["api_key"]) as slow:
        async with asyncio.timeout(10):
            while (await slow.get("/v1/locks/a")).status_code == 401:  # the router hears of it a little later
                await asyncio.sleep(0.02)
        answers = await asyncio.gather(*(slow.get("/v1/locks/a") for _ in range(12)))
        refused = [answer for answer in answers if answer.status_code == 429]
        assert refused
        problem = refused[0].json()
        assert (problem["code"], problem["quota"], problem["limit"]) == ("throttled", "rate", 5)
        assert int(refused[0].headers["retry-after"]) == max(1, -(-problem["retry_after_ms"] // 1000))
        assert re.fullmatch(r'"rate";q=5;w=1', refused[0].headers["ratelimit-policy"])
        assert re.fullmatch(r'"rate";r=0;t=\d+', refused[0].headers["ratelimit"])


async def test_cross_origin_requests_are_not_allowed_by_default(http: httpx.AsyncClient) -> None:
    given = {"Origin": "https://example.org", "Access-Control-Request-Method": "POST"}
    assert (await http.options("/v1/acquire", headers=given)).status_code == 405
    answer = await http.get("/v1/locks", headers=given)
    assert not [name for name in answer.headers if name.startswith("access-control")]


# Reading.


async def test_etag_matches_until_lock_state_changes(http: httpx.AsyncClient) -> None:
    grant = await acquired(http, "tagged")
    tag = (await http.get("/v1/locks/tagged")).headers["etag"]
    for known in (tag, tag.removeprefix("W/"), f'"other", {tag}', "*"):
        assert (await http.get("/v1/locks/tagged", headers={"If-None-Match": known})).status_code == 304
    assert (await http.get("/v1/locks/tagged", headers={"If-None-Match": '"other"'})).status_code == 200
    await http.post("/v1/release", json={"lock_id": grant["lock_id"]})
    changed = await http.get("/v1/locks/tagged", headers={"If-None-Match": tag})
    assert (changed.status_code, changed.json()["held"]) == (200, False)


async def status_after(http: httpx.AsyncClient, name: str, operation: str, **given: Any) -> int:
    """Return the status of a conditional read whose ETag is from before the operation."""
    tag = (await http.get(f"/v1/locks/{name}")).headers["etag"]
    (await http.post(f"/v1/{operation}", json={"name": name, **given})).raise_for_status()
    return (await http.get(f"/v1/locks/{name}", headers={"If-None-Match": tag})).status_code


async def test_etag_changes_with_a_leaders_value_but_not_with_a_renewal(http: httpx.AsyncClient) -> None:
    leader = (await http.post("/v1/campaign", json={"name": "tagged-leader", "value": "a", "ttl_ms": 50_000})).json()
    assert await status_after(http, "tagged-leader", "proclaim", token=leader["token"], value="b") == 200
    assert await status_after(http, "tagged-leader", "renew", token=leader["token"], ttl_ms=60_000) == 304


async def test_etag_changes_when_a_gate_rises(http: httpx.AsyncClient) -> None:
    assert [await status_after(http, "tagged-gate", "gate", token=token) for token in (5, 9, 9)] == [200, 200, 304]


async def test_etag_changes_with_the_checkpoint_but_not_with_a_repeated_save(http: httpx.AsyncClient) -> None:
    token = (await acquired(http, "tagged-save"))["token"]
    statuses = [
        await status_after(http, "tagged-save", "checkpoint", token=token, sequence=sequence, data=data)
        for sequence, data in ((1, "a"), (2, "b"), (2, "b"), (3, ""))
    ]
    assert statuses == [200, 200, 304, 200]


async def test_save_with_an_idempotency_key_is_checked_again(http: httpx.AsyncClient) -> None:
    grant = {"lock_id": (await acquired(http, "saved-again"))["lock_id"], "data": "a"}
    responses = [
        await http.post("/v1/checkpoint", json={**grant, "sequence": n}, headers={"Idempotency-Key": f"save-{n}"})
        for n in (1, 2, 1)
    ]
    assert [response.status_code for response in responses] == [200, 200, 409]


async def test_free_locks_have_different_etags(http: httpx.AsyncClient) -> None:
    first, second = [await http.post("/v1/get", json={"name": name}) for name in ("tagged-a", "tagged-b")]
    assert first.headers["etag"] != second.headers["etag"]


async def test_integer_field_accepts_a_whole_number_written_with_a_decimal_point(http: httpx.AsyncClient) -> None:
    """JSON Schema counts such numbers as integers, and some languages have only floating-point numbers."""
    asked = {"operations": [{"op": "acquire", "name": "whole", "ttl_ms": 30_000.0, "wait_ms": 0.0}]}
    granted = (await http.post("/v1/batch", json=asked)).json()["results"][0]
    assert granted["status"] == 200
    for token in (1.5, "1", 1e300, True):
        answer = await http.post("/v1/check", json={"name": "whole", "token": token})
        assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument"), token


async def test_batch_returns_result_for_each_operation(http: httpx.AsyncClient) -> None:
    other = 1 << 50  # a tenant's tokens begin at 1 in each group
    operations = [{"op": "acquire", "name": "in a batch"}, {"op": "check", "name": "in a batch", "token": other}]
    wrong = {"op": "release", "name": "in a batch", "token": other}
    answer = await http.post("/v1/batch", json={"operations": [*operations, wrong]})
    results = answer.json()["results"]
    assert [result["status"] for result in results] == [200, 200, 409]
    assert results[2]["problem"]["code"] == "not-held"


# Documents.


async def test_openapi_examples_match_their_schemas(http: httpx.AsyncClient) -> None:
    document = (await http.get("/openapi.json")).json()
    assert document["openapi"].startswith("3.1")
    assert not re.findall(r"``|:\w+:`", json.dumps(document)), "descriptions are CommonMark"
    for methods in document["paths"].values():
        for operation in methods.values():
            for media in _media(operation):
                if "example" in media:
                    schema = {**media["schema"], "components": document["components"]}
                    jsonschema_rs.Draft202012Validator(schema).validate(media["example"])


async def test_openapi_schemas_have_short_names_and_include_admin_responses(
    http: httpx.AsyncClient,
) -> None:
    types = (await http.get("/openapi.json")).json()["components"]["schemas"]
    assert not [name for name in types if "." in name]
    named = {name for one in types.values() for name in re.findall(r"`(Admin\w+)`", one.get("description", ""))}
    assert "AdminTenantPage" in named
    assert named <= types.keys()


async def test_every_openapi_body_has_example(http: httpx.AsyncClient) -> None:
    paths = (await http.get("/openapi.json")).json()["paths"]
    asked = {name: part for methods in paths.values() for part in methods.values() if (name := part["operationId"])}
    without = {
        name
        for name, operation in asked.items()
        for part in (operation.get("requestBody", {}), *map(operation["responses"].get, ("200", "201")))
        for media in (part or {}).get("content", {}).values()
        if "example" not in media
    }
    assert not without


async def test_invalid_lock_name_gets_readable_error(http: httpx.AsyncClient) -> None:
    in_path, in_body = await http.get("/v1/locks/a%0Ab"), await http.post("/v1/acquire", json={"name": "a\nb"})
    for answer in (in_path, in_body):
        assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument")
        assert answer.json()["detail"] == "Expected `str` without control characters - at `$.name`"


@pytest.mark.parametrize(
    ("path", "asked", "said"),
    [
        ("locks/a/acquire", {"ttl": 30}, "unknown field `ttl`: did you mean `ttl_ms`, in milliseconds?"),
        (
            "locks/a/acquire",
            {"waitSeconds": 3},
            "unknown field `waitSeconds`: did you mean `wait_ms`, in milliseconds?",
        ),
        ("locks/a/acquire", {"ttl_ms": 30}, "`$.ttl_ms`; the unit is milliseconds: for 30 s, pass 30000"),
        ("locks/a/acquire", {"ttl_ms": "30s"}, "`$.ttl_ms`; the unit is milliseconds"),
        ("locks/a/acquire", {"mode": "share"}, "`$.mode`: did you mean `shared`?"),
        ("locks/a/release", {"lock_id": "hf1_"}, "unknown field `lock_id`; valid choices: token"),
        ("batch", {"operations": [{"op": "get", "nme": "a"}]}, "`$.operations[0]`: did you mean `name`?"),
        ("batch", {"operations": [{"op": "renew", "ttl_ms": 9}]}, "is milliseconds: for 9 s, pass 9000"),
        ("batch", {"operations": [{"op": "aquire"}]}, "`$.operations[0].op`: did you mean `acquire`?"),
        ("batch", {"a` - at `$.operations[7]": 1}, "unknown field `a` - at `$.operations[7]`"),
        ("admin", {"type": "key.create", "role": "god"}, "`$.role`; valid choices: read, locks, admin, tenants"),
    ],
)
async def test_invalid_field_error_states_allowed_values(
    http: httpx.AsyncClient, path: str, asked: dict[str, Any], said: str
) -> None:
    answer = await http.post(f"/v1/{path}", json=asked)
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument")
    assert answer.json()["detail"].endswith(said)


@pytest.mark.parametrize(("method", "path", "place"), [("POST", "release", "body"), ("GET", "check", "query")])
async def test_missing_field_error_says_where_field_belongs(
    http: httpx.AsyncClient, method: str, path: str, place: str
) -> None:
    answer = await http.request(method, f"/v1/locks/a/{path}")
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument")
    assert answer.json()["detail"] == f"Object missing required field `token`; it belongs in the {place}"


async def test_null_is_accepted_only_for_known_optional_fields(http: httpx.AsyncClient) -> None:
    one = {"op": "acquire", "name": "null", "ttl_ms": None}
    assert (await http.post("/v1/get", json={"name": "null"})).status_code == 200
    assert (await http.post("/v1/acquire", json={"name": "null", "ttl_ms": None})).status_code == 200
    answer = await http.post("/v1/batch", json={"operations": [one]})
    assert answer.status_code == 200
    said = (await http.get("/openapi.json")).json()["components"]["schemas"]["Acquire"]["properties"]["ttl_ms"]
    assert {"type": "null"} in said["anyOf"]
    answer = await http.post("/v1/get", json={"name": "null", "nmae": None})
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument")


async def test_body_with_byte_order_mark_is_accepted(http: httpx.AsyncClient) -> None:
    body = '{"name": "saved"}\r\n'.encode("utf-8-sig")
    answer = await http.post("/v1/acquire", content=body, headers={"Content-Type": "application/json"})
    assert answer.status_code == 200


async def test_body_field_in_query_string_is_rejected(http: httpx.AsyncClient) -> None:
    answer = await http.post("/v1/acquire?ttl_ms=60000", json={"name": "a query"})
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid-argument")
    assert answer.json()["detail"].startswith("'ttl_ms' belongs in the body, as JSON")
    assert not (await http.get("/v1/locks/a%20query")).json()["held"]
    # What a gateway on the way adds is no field.
    assert (await http.post("/v1/acquire?utm_source=a", json={"name": "a query"})).status_code == 200


@pytest.mark.parametrize(
    ("media", "body", "status", "said"),
    [
        ("application/x-www-form-urlencoded", "ttl_ms=30000", 415, "with the header Content-Type: application/json"),
        ("", '{"ttl_ms": 30000}', 415, "with the header Content-Type: application/json"),
        ("application/json", "{'ttl_ms': 30000}", 400, 'send JSON such as {"ttl_ms": 30000}'),
    ],
)
async def test_non_json_body_error_explains_how_to_send_json(
    http: httpx.AsyncClient, media: str, body: str, status: int, said: str
) -> None:
    answer = await http.post("/v1/locks/a/acquire", content=body, headers={"Content-Type": media})
    assert (answer.status_code, answer.headers["content-type"]) == (status, "application/problem+json")
    assert answer.json()["detail"].endswith(said)


def _media(operation: dict[str, Any]) -> list[dict[str, Any]]:
    parts = [operation.get("requestBody", {}), *operation["responses"].values()]
    return [media for part in parts for media in part.get("content", {}).values()]


async def test_docs_page_is_self_contained_and_lists_every_operation(http: httpx.AsyncClient) -> None:
    page = (await http.get("/docs")).text
    assert not re.findall(r"(?:src|href)=\"(?!/openapi\.json|#)", page)
    for path in (await http.get("/openapi.json")).json()["paths"]:
        assert f"<code>{path}</code>" in page
    assert "After you reconnect, discard" in page, "what is described is shown"
    assert "<code></code>" not in page
    assert "<code>ttl_ms</code> integer, from 100, to 86400000, default <code>30000</code>" in page


async def test_docs_page_shows_sanitized_host_from_request(http: httpx.AsyncClient) -> None:
    async def named(**fields: str) -> str:
        page = (await http.get("/docs", headers=fields)).text
        return page.partition("HOLDFAST_HTTP_URL='")[2].partition("'")[0]

    assert await named(Host="[::1]:8421") == "http://[::1]:8421"
    assert await named(Host="locks.example", **{"X-Forwarded-Proto": "https"}) == "https://locks.example"
    assert await named(Host="a';$(b)'") == "http://router.example:8421", "what a shell would run is not repeated"


LONG = (pytest.mark.long, pytest.mark.soak, pytest.mark.timeout(1800))
SETTINGS = Path(__file__).with_name("schemathesis.toml")


@pytest.mark.parametrize(
    "examples", [pytest.param(3, marks=pytest.mark.long), pytest.param(EXAMPLES_AT_LENGTH, marks=LONG)]
)
async def test_schemathesis_finds_no_server_error_or_schema_violation(
    cluster: LocalCluster, tmp_path: Path, examples: int
) -> None:
    """Schemathesis runs as the administrator of its own tenant, and ends up creating as many keys as are allowed.

    ``watch``, ``observe`` and ``hold`` are excluded because their responses never end (see
    tests/router/grpc/test_event_stream.py and tests/router/http/test_hold.py), and ``claim`` because it waits out its
    ``wait_ms`` for any new prefix (see test_recipes.py). The ``ignored_auth`` check is off because an address that
    sends thirty wrong keys is throttled instead of getting 401 (see tests/system/isolation/test_fronts.py); a test
    above shows that every operation requires a key. The checks of a resource after DELETE are off because a session is
    not created under the id that deletes it. The coverage phase grows with the document, so only ``make api`` runs it.
    """
    at_length = examples == EXAMPLES_AT_LENGTH
    async with client_of(cluster, cluster.operator_key) as operator:
        asked = {"type": "tenant.create", "id": f"made-up-{examples}", "plan": "unlimited"}
        made = (await operator.post("/v1/admin", json=asked)).json()["result"]
    checks = (
        "not_a_server_error", "status_code_conformance", "content_type_conformance", "response_headers_conformance",
        "response_schema_conformance", "unsupported_method", "positive_data_acceptance", "negative_data_rejection",
    )  # fmt: skip
    command = [
        str(Path(sys.executable).with_name("st")), "--config-file", str(SETTINGS), "run",
        f"{cluster.http_url}/openapi.json", "--checks", ",".join(checks),
        "--header", f"Authorization: Bearer {made['api_key']}", "--max-examples", str(examples), "--no-color",
        "--phases", "examples,coverage,fuzzing" if at_length else "examples,fuzzing",
        *(f"--exclude-operation-id={name}" for name in ("watch", "observe", "hold", "claim")),
        "--continue-on-failure", *(() if at_length else ("--seed", "1")),
    ]  # fmt: skip
    ran = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    said, _ = await ran.communicate()
    assert ran.returncode == 0, said.decode()[-8000:]
