"""Locust users for the HTTP interface, based on Locust's FastHttpUser."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import quote

import msgspec
from locust import FastHttpUser

from loadtests.harness.clients.base import LISTED_MAX, TTL_MS, Grant, Outcome, RequestFailed

from .user import TenantUser

Request = tuple[str, str, dict[str, Any] | None]


def _acquire(name: str, wait_s: float, permits: int, capacity: int, session: str) -> Request:
    body: dict[str, Any] = {"name": name, "wait_ms": round(1000 * wait_s)}
    body |= {"session": session} if session else {"ttl_ms": TTL_MS}
    body |= {"mode": "permits", "permits": permits, "capacity": capacity} if capacity else {}
    return "POST", "/v1/acquire", body


def _of_grant(path: str, **more: int) -> Callable[..., Request]:
    def request(name: str, token: int, lock_id: str) -> Request:
        return "POST", path, {"lock_id": lock_id, **more}

    return request


REQUESTS: Final[dict[str, Callable[..., Request]]] = {
    "acquire": _acquire,
    "release": _of_grant("/v1/release"),
    "renew": _of_grant("/v1/renew", ttl_ms=TTL_MS),
    "check": _of_grant("/v1/check"),
    "get": lambda name: ("POST", "/v1/get", {"name": name}),
    "list": lambda prefix: ("GET", f"/v1/locks?prefix={quote(prefix, safe='')}&limit={LISTED_MAX}", None),
    "open session": lambda: ("POST", "/v1/sessions", {"ttl_ms": TTL_MS}),
    "end session": lambda session: ("DELETE", f"/v1/sessions/{quote(session, safe='')}", None),
}


def _grant(result: dict[str, Any], sent_s: float) -> Grant:
    return Grant(result["name"], result["token"], result["lock_id"], sent_s + result["expires_in_ms"] / 1000)


VALUES: Final[dict[str, Callable[[dict[str, Any], float], Any]]] = {
    "acquire": _grant,
    "check": lambda result, _: result["held"],
    "get": lambda result, _: result["holder_count"],
    "list": lambda result, _: len(result["locks"]),
    "open session": lambda result, _: result["session"],
}


class HttpUser(TenantUser, FastHttpUser):
    """A user with its own HTTP connection. Locust measures the latency, so it grows when Locust's process is busy."""

    abstract = True
    tasks = [TenantUser.perform]  # noqa: RUF012 - Locust declares it as a list

    def connect(self) -> None:
        self._head = {"Authorization": f"Bearer {self.api_key}"}

    def disconnect(self) -> None:
        self.client.client.clientpool.close()

    def request(self, verb: str, **arguments: Any) -> Any:
        method, path, body = REQUESTS[verb](**arguments)
        sent_s = time.monotonic()
        with self.client.request(method, path, json=body, headers=self._head, catch_response=True) as response:
            result, error = _read(response.status_code, response.content)
            response.request_meta.update(self.row(verb, error))
            if error is not None and error.outcome is Outcome.FAILED:
                response.failure(error)
            else:
                response.success()
        if error is not None:
            raise error
        return VALUES[verb](result, sent_s) if verb in VALUES else None


def _read(status: int, content: bytes | None) -> tuple[dict[str, Any], RequestFailed | None]:
    try:
        result: dict[str, Any] = msgspec.json.decode(content or b"", type=dict[str, Any])
    except msgspec.DecodeError:
        return {}, RequestFailed("no-answer", f"the response with HTTP status {status} is not JSON")
    if 200 <= status < 300:
        return result, None
    return result, RequestFailed(
        result.get("code", f"status {status}"), result.get("detail", ""), result.get("retry_after_ms", 0)
    )
