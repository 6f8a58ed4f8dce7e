"""Tests that the web middleware rejects late requests with every kind of guard."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from holdfast import InvalidArgument
from holdfast.fencing import TokenTooOld, files
from holdfast.fencing import redis as redis_fencing
from holdfast.fencing.web import FencedASGI, FencedWSGI
from tests.sdk.fencing.pauses import wrong_totals
from tests.sdk.fencing.web_apps import Total, flask_app, path_of, starlette_app
from tests.support.redis_server import RedisServer, needs_redis


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(params=["WSGI", "ASGI"])
def total(request: pytest.FixtureRequest, tmp_path: Path, runner: asyncio.Runner) -> Total:
    guards = files.guards_in(tmp_path / "fences")
    wsgi = request.param == "WSGI"
    return Total(
        FencedWSGI(flask_app(), guards, path_of) if wsgi else FencedASGI(starlette_app(), guards, path_of), runner
    )


def test_paused_holder_corrupts_only_unfenced_data(total: Total) -> None:
    assert wrong_totals(total, 30) == 0


def test_paused_holder_corrupts_data_in_every_unfenced_run(runner: asyncio.Runner) -> None:
    assert wrong_totals(Total(flask_app(), runner), 30) == 30


def test_write_requires_token_and_read_does_not(total: Total) -> None:
    assert total.ask("GET").text == "0"
    for token, said in (
        (None, "Holdfast-Token"),
        ("x", "Holdfast-Token, got 'x'"),
        ("1, 2", "got '1, 2'"),
        (2**63, "got"),
    ):
        refused = total.ask("PUT", token=token, content="7")
        assert (refused.status_code, refused.headers["content-type"]) == (428, "application/problem+json")
        assert refused.json()["code"] == "token-missing"
        assert said in refused.json()["detail"]
    assert total.ask("GET").text == "0"


def test_tokens_are_tracked_per_resource(total: Total) -> None:
    assert total.ask("PUT", "/cart/1", 5).status_code == 200
    assert total.ask("PUT", "/cart/2", 4).status_code == 200
    late = total.ask("PUT", "/cart/1", 4)
    assert (late.status_code, "for '/cart/1', which has seen 5" in late.json()["detail"]) == (409, True)


@pytest.mark.parametrize("arguments", [(), (None,), ("orders",)], ids=["missing", "None", "string"])
@pytest.mark.parametrize(("middleware", "app"), [(FencedWSGI, flask_app), (FencedASGI, starlette_app)])
def test_resource_is_required_and_the_suggested_one_fences_nested_paths(middleware, app, arguments, tmp_path, runner):
    guards = files.guards_in(tmp_path)
    with pytest.raises(InvalidArgument, match="resource must be a function") as raised:
        middleware(app(), guards, *arguments)
    suggested = eval(str(raised.value).partition("write resource=")[2])
    total = Total(middleware(app(), guards, resource=suggested), runner)
    assert total.ask("GET", "/orders/7", 5).status_code == 200
    assert total.ask("PUT", "/orders/7/items", 4).status_code == 409
    assert total.ask("PUT", "/orders/8/items", 4).status_code == 200


def test_custom_resource_function_is_used(tmp_path: Path, runner: asyncio.Runner) -> None:
    guards = files.guards_in(tmp_path)
    for app in (
        FencedWSGI(flask_app(), guards, lambda environ: environ["PATH_INFO"].partition("orders/")[2] or None),
        FencedASGI(starlette_app(), guards, lambda scope: scope["path"].partition("orders/")[2] or None),
    ):
        total = Total(app, runner)
        assert total.ask("PUT", "/others").status_code == 200
        assert total.ask("PUT", "/orders/7").status_code == 428
        assert total.ask("PUT", "/v2/orders/7", 5).status_code == 200
        assert total.ask("PUT", "/v1/orders/7", 4).status_code == 409


def test_success_response_is_sent_only_after_guard_exits(runner: asyncio.Runner) -> None:
    """The guard may be a transaction, whose commit can fail."""

    @contextmanager
    def guards(resource: str, token: int) -> Iterator[None]:
        yield
        raise TokenTooOld(resource, token, token + 1)

    assert Total(FencedWSGI(flask_app(), guards, path_of), runner).ask("PUT", token=5).status_code == 409


@needs_redis
def test_redis_guards_reject_late_requests(tmp_path: Path, runner: asyncio.Runner) -> None:
    server = RedisServer(tmp_path)
    try:
        with redis.Redis.from_url(server.url) as store:
            total = Total(FencedWSGI(flask_app(), redis_fencing.guards(store), path_of), runner)
            assert [total.ask("PUT", token=token).status_code for token in (5, 5, 4, 6)] == [200, 200, 409, 200]
    finally:
        server.kill()


async def test_asgi_scopes_other_than_http_are_passed_through(tmp_path: Path) -> None:
    seen = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.append(scope["type"])

    async def nothing(*arguments: Any) -> Any:
        raise AssertionError

    await FencedASGI(app, files.guards_in(tmp_path), path_of)({"type": "lifespan"}, nothing, nothing)
    assert seen == ["lifespan"]
