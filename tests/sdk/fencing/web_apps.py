"""Flask and Starlette applications that store a total, and a client for them."""

from __future__ import annotations

import asyncio
from typing import Any

import flask
import httpx
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from holdfast.fencing import TokenTooOld
from holdfast.fencing.web import FencedASGI


def path_of(request: dict[str, Any]) -> str:
    """Return the path of an ASGI scope or a WSGI environment, for a service in which each path has its own lock."""
    return request["path"] if "path" in request else request.get("PATH_INFO", "")


def flask_app() -> flask.Flask:
    app = flask.Flask(__name__)
    total = "0"

    @app.route("/<path:name>", methods=["GET", "PUT"])
    def serve(name: str) -> str:
        nonlocal total
        if flask.request.method == "PUT":
            total = flask.request.get_data(as_text=True)
        return total

    return app


def starlette_app() -> Starlette:
    total = b"0"

    async def serve(request: Request) -> PlainTextResponse:
        nonlocal total
        if request.method == "PUT":
            total = await request.body()
        return PlainTextResponse(total)

    return Starlette(routes=[Route("/{name:path}", serve, methods=["GET", "PUT"])])


class Total:
    """A web service that stores a number, together with its clients."""

    def __init__(self, app: Any, runner: asyncio.Runner) -> None:
        self.runner = runner
        self.wsgi = httpx.Client(transport=httpx.WSGITransport(app), base_url="http://shop")
        self.asgi = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
        self.is_asgi = isinstance(app, FencedASGI | Starlette)

    def ask(
        self, method: str, path: str = "/total", token: int | str | None = None, content: str = ""
    ) -> httpx.Response:
        headers = {} if token is None else {"Holdfast-Token": str(token)}
        if self.is_asgi:
            return self.runner.run(self.asgi.request(method, path, headers=headers, content=content))
        return self.wsgi.request(method, path, headers=headers, content=content)

    def value(self, token: int, answer: httpx.Response) -> int:
        if answer.status_code == 409:
            assert answer.json()["code"] == "token-too-old"
            raise TokenTooOld("total", token, int(answer.json()["detail"].partition("has seen ")[2].partition(":")[0]))
        return int(answer.text)

    def read(self, token: int) -> int:
        return self.value(token, self.ask("GET", token=token))

    def write(self, value: int, token: int) -> None:
        self.value(token, self.ask("PUT", token=token, content=str(value)))
