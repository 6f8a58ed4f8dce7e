"""Tests for console sign-in: authentication, cookie lifetime and cross-origin protection."""

from __future__ import annotations

import time
from http.cookies import SimpleCookie

import pytest
from starlette.types import Message

from holdfast.errors import Unauthenticated
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.console.sign_in import SIGNED_IN_S, SignIn
from holdfast_router.http.request import Request

from .conftest import Served, Visitor


@pytest.mark.suite("test")
def test_sign_in_exchanges_api_key_for_cookie(served: Served, visitor: Visitor) -> None:
    assert visitor.get("/console/session").status_code == 401
    answer = visitor.sign_in(served.shop)
    assert answer.json() == {**answer.json(), "tenant": "shop", "operator": False, "role": "admin", "prefix": ""}
    (cookie,) = SimpleCookie(answer.headers["set-cookie"]).values()
    flags = [cookie[name] for name in ("path", "httponly", "samesite", "secure")]
    assert flags == ["/console", True, "Strict", ""]
    assert 0 < int(cookie["max-age"]) <= SIGNED_IN_S
    secret = served.shop.rpartition("_")[2]
    assert secret not in cookie.value
    assert visitor.get("/console/session").json() == answer.json()
    assert visitor.admin("tenant.show").json()["result"]["id"] == "shop"
    assert visitor.get("/v1/locks").status_code == 401  # The cookie is valid only for the console.


def test_cookie_is_secure_behind_tls_proxy(served: Served, visitor: Visitor) -> None:
    visitor.headers["X-Forwarded-Proto"] = "https"
    assert "Secure" in visitor.sign_in(served.shop).headers["set-cookie"].split("; ")


def test_sign_in_with_wrong_key_is_rejected(visitor: Visitor) -> None:
    answer = visitor.sign_in("hf_abcdefghijkl_wrong")
    assert (answer.status_code, "set-cookie" in answer.headers) == (401, False)
    assert visitor.post("/console/session", json={}).status_code == 400


def test_oversized_sign_in_request_is_rejected(visitor: Visitor) -> None:
    assert visitor.sign_in("x" * 1024).status_code == 413


def test_signing_out_removes_the_cookie(served: Served, visitor: Visitor) -> None:
    visitor.sign_in(served.shop)
    assert visitor.delete("/console/session").status_code == 200
    assert not visitor.cookies
    assert visitor.get("/console/session").status_code == 401


def test_revoking_key_ends_its_sign_in_immediately(served: Served, visitor: Visitor) -> None:
    made = served.admin("key.create", tenant="shop", name="passing", role="read")
    visitor.sign_in(made["api_key"])
    assert visitor.get("/console/activity").status_code == 200
    served.admin("key.revoke", key=made["key"]["id"])
    answer = visitor.get("/console/activity")
    assert (answer.status_code, answer.json()["detail"]) == (401, "this API key was revoked")


@pytest.mark.long
def test_sign_in_survives_router_restart(served: Served, visitor: Visitor) -> None:
    """Routers store no sign-in state, so a restarted router is equivalent to any other router."""
    visitor.sign_in(served.shop)
    served.cluster.restart_router()
    while (answer := visitor.get("/console/session")).status_code == 503:  # The router has not loaded the tenants yet.
        time.sleep(0.05)
    assert answer.json()["tenant"] == "shop"


@pytest.mark.parametrize("at", [0, 30, -1])
def test_tampered_cookie_is_rejected(served: Served, visitor: Visitor, at: int) -> None:
    visitor.sign_in(served.shop)
    ((name, value),) = visitor.cookies.items()
    changed = bytearray(value, "ascii")
    changed[at] = ord("A") if changed[at] != ord("A") else ord("Q")
    visitor.cookies.clear()
    answer = visitor.get("/console/session", headers={"Cookie": f"other=1; {name}={changed.decode()}"})
    assert answer.status_code == 401
    answer = visitor.get("/console/session", headers={"Cookie": f"other=1; {name}={value}; not_{name}=1"})
    assert answer.status_code == 200


def test_sign_in_expires() -> None:
    me, now = Principal(1, "abc", KeyRole.READ), [1_000_000.0]
    sign_in = SignIn("secret", lambda key, address: me, lambda key: me, lambda: now[0])
    _, cookie = sign_in.start("hf_abc_def", request(origin="http://router", host="router"))
    signed_in = request(cookie=cookie.partition(";")[0])
    now[0] += SIGNED_IN_S - 1
    assert sign_in.principal(signed_in) is me
    now[0] += 1
    with pytest.raises(Unauthenticated, match="sign in again"):
        sign_in.principal(signed_in)


def request(**headers: str) -> Request:
    fields = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"method": "GET", "scheme": "http", "headers": fields, "client": None}

    async def receive() -> Message:
        raise AssertionError("there is no body")

    return Request(scope, receive, {})


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://elsewhere.example"},
        {"Origin": "http://127.0.0.1:1"},  # A different port is a different origin, but the same site.
        {"Origin": "null"},
        {"Origin": ""},
        {"Sec-Fetch-Site": "same-site"},
        {"Sec-Fetch-Site": "cross-site"},
    ],
)
def test_cross_origin_requests_are_rejected(served: Served, visitor: Visitor, headers: dict[str, str]) -> None:
    visitor.sign_in(served.shop)
    asked = {"type": "key.create", "name": "stolen"}
    for method, path, body in (
        ("POST", "/console/admin", asked),
        ("POST", "/console/session", {"api_key": served.shop}),
        ("DELETE", "/console/session", None),
    ):
        answer = visitor.request(method, path, json=body, headers=headers)
        assert (answer.status_code, answer.json()["code"]) == (403, "forbidden")
        assert "set-cookie" not in answer.headers
    assert "stolen" not in [key["name"] for key in served.admin("tenant.show", tenant="shop")["keys"]]
