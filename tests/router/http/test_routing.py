"""Which handler a path has, and which segment of it is its caller's."""

from __future__ import annotations

import pytest
from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import ASGIApp

from holdfast_router.http.application import Paths
from holdfast_router.http.request import Request


async def one(request: Request) -> ASGIApp:
    return Response()


async def other(request: Request) -> ASGIApp:
    return Response()


@pytest.fixture
def paths() -> Paths:
    paths = Paths()
    paths.add("GET", "/v1/locks", one)
    paths.add("GET", "/v1/locks/{name}", one)
    paths.add("POST", "/v1/locks/{name}/acquire", other)
    paths.add("DELETE", "/v1/sessions/{session}", other)
    paths.add("GET", "/docs", one)
    return paths


@pytest.mark.parametrize(
    ("method", "path", "found"),
    [
        ("GET", "/v1/locks", (one, {})),
        ("HEAD", "/v1/locks", (one, {})),
        ("GET", "/docs", (one, {})),
        ("GET", "/v1/locks/a", (one, {"name": "a"})),
        ("GET", "/v1/locks/acquire", (one, {"name": "acquire"})),
        ("GET", "/v1/locks/%7B%7D", (one, {"name": "%7B%7D"})),
        ("GET", "/v1/locks/{}", (one, {"name": "{}"})),
        ("POST", "/v1/locks/orders%2F7/acquire", (other, {"name": "orders%2F7"})),
        ("DELETE", "/v1/sessions/a", (other, {"session": "a"})),
    ],
)
def test_a_path_has_its_handler_and_its_segment(
    paths: Paths, method: str, path: str, found: tuple[object, dict[str, str]]
) -> None:
    assert paths.find(method, path) == found


@pytest.mark.parametrize(
    "path",
    [
        *("", "/", "/v1", "/v1/locks/", "/v1/locks//acquire", "/v1/locks/a/", "/v1/locks/a/acquire/", "/v1/locks/a/b"),
        *("/a", "/v2/locks/a", "v1/locks", "//v1/locks", "/docs/", "/v1/locks/a/acquire/b", "/v1//locks", "///"),
    ],
)
def test_all_else_is_nowhere(paths: Paths, path: str) -> None:
    with pytest.raises(HTTPException) as raised:
        paths.find("GET", path)
    assert raised.value.status_code == 404


def test_another_method_is_told_which_there_are(paths: Paths) -> None:
    with pytest.raises(HTTPException) as raised:
        paths.find("POST", "/v1/locks/a")
    assert (raised.value.status_code, raised.value.headers) == (405, {"allow": "GET, HEAD"})


@pytest.mark.parametrize(
    ("method", "path", "said"),
    [
        ("POST", "/v1/locks/orders/7/acquire", "written as %2F: did you mean /v1/locks/orders%2F7/acquire?"),
        ("GET", "/v1/locks/orders/7/8", "written as %2F: did you mean /v1/locks/orders%2F7%2F8?"),
        ("GET", "/v1/locks//etc/hosts", "written as %2F: did you mean /v1/locks/%2Fetc%2Fhosts?"),
        ("POST", "/v1/locks//acquire", "the name in this path is empty"),
        ("GET", "/v1/locks/", "the name in this path is empty"),
        ("GET", "/v1/locks/a/", "did you mean /v1/locks/a?"),
        ("GET", "//v1/locks", "did you mean /v1/locks?"),
        ("GET", "/locks/a", "did you mean /v1/locks/a?"),
        ("POST", "/v1/locks/a/aquire", "there is no such path; there is POST /v1/locks/{name}/acquire"),
        ("GET", "/v1/lock/a", "there is no such path: see /docs"),
        ("GET", "/", "there is no such path: see /docs"),
        ("GET", "/v1/locks/a/acquire", "this path takes POST, not GET"),
        ("POST", "/v1/locks/a", "takes GET or HEAD, not POST; there is POST /v1/locks/{name}/acquire"),
        ("DELETE", "/v1/locks/a", "takes GET or HEAD, not DELETE; there is POST /v1/locks/{name}/acquire"),
        ("POST", "/v1/locks", "takes GET or HEAD, not POST; there is POST /v1/locks/{name}/acquire"),
    ],
)
def test_what_is_not_served_is_told_what_is(paths: Paths, method: str, path: str, said: str) -> None:
    with pytest.raises(HTTPException) as raised:
        paths.find(method, path)
    assert raised.value.detail.endswith(said)
