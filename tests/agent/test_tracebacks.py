"""An error of ``connect`` shows no API key to an error tracker, whether the URL names a router or an agent."""

from __future__ import annotations

import asyncio
import errno
import socket
import traceback
from itertools import product
from string import ascii_lowercase
from threading import current_thread, main_thread

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast._transport.agent.blocking import AgentConnection
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import InvalidArgument, Unauthenticated, Unavailable

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

KINDS = ("asyncio", "lazy-asyncio", "threads", "lazy-threads", "admin")
SECRET = "S3cret" * 7 + "x"
KEY = f"hf_abcdefghijkl_{SECRET}"


def connect(kind, *args, **kwargs):
    async def use(connecting):
        async with connecting as client:
            await client.lock("a").acquire(timeout=0)

    if "lazy" in kind:
        kwargs["lazy"] = True
    if "threads" in kind:
        with holdfast.sync.connect(*args, **kwargs) as client:
            client.lock("a").acquire(timeout=0)
    elif kind == "admin":
        asyncio.run(use(holdfast.admin.connect(*args, **kwargs)))
    else:
        asyncio.run(use(holdfast.connect(*args, held_by="agent", **kwargs)))


def leaks(error):
    """Return the variables outside this file that show the secret, including those of suppressed exceptions."""
    if error is None:
        return []
    assert SECRET not in repr(error)
    return [
        f"{frame.f_code.co_qualname}: {name}"
        for frame, _ in traceback.walk_tb(error.__traceback__)
        for name, value in frame.f_locals.items()
        if frame.f_code.co_filename != __file__ and SECRET in f"{value} {value!r}"
    ] + [*leaks(error.__cause__), *leaks(error.__context__)]


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(params=["argument", "environment", "file"])
def supply(request, monkeypatch, tmp_path):
    """Provide a function that puts a key in its place, and returns the argument ``api_key``."""

    def supply(key):
        if request.param == "environment":
            monkeypatch.setenv("HOLDFAST_API_KEY", key)
        elif request.param == "file":
            (tmp_path / "key").write_text(key)
            monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(tmp_path / "key"))
        return key if request.param == "argument" else None

    return supply


@pytest.fixture
def silent_url(tmp_path):
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "silent"))
        server.listen()
        yield f"holdfast+unix://{tmp_path}/silent"


def test_invalid_setting_shows_no_key(kind, supply, silent_url):
    for url, key, options in [
        (silent_url, f"{KEY} and more", {}),
        (silent_url, KEY, {"timeout": -1}),
        (silent_url, KEY, {"misspelled": KEY}),
        ("holdfast://127.0.0.1:port", KEY, {}),
        (f"holdfast://{KEY}@127.0.0.1", KEY, {}),
        (KEY, silent_url, {}),
        (KEY.encode(), KEY, {}),
    ]:
        with pytest.raises((InvalidArgument, TypeError)) as caught:
            connect(kind, url, supply(key), **options)
        assert leaks(caught.value) == []


def test_unreachable_service_shows_no_key(kind, supply, silent_url):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for url in (silent_url, f"{silent_url}-not", f"holdfast://127.0.0.1:{closed.getsockname()[1]}"):
            with pytest.raises(Unavailable) as caught:
                connect(kind, url, supply(KEY), timeout=0.1)
            assert leaks(caught.value) == []


def test_rejected_key_is_not_shown(tmp_path):
    # A shared cluster would throttle the wrong keys of later tests.
    with LocalCluster(shape=Shape(1, 1, 1)) as service, RunningAgent(service, tmp_path / "agent") as agent:
        for number, (kind, url) in enumerate(product(KINDS, (service.url, agent.url))):
            with pytest.raises((Unauthenticated, holdfast.Throttled)) as caught:
                connect(kind, url, f"hf_{ascii_lowercase[number] * 12}_{SECRET}", timeout=30)
            assert leaks(caught.value) == []


@pytest.mark.parametrize("kind", ["threads", "lazy-threads"])
def test_interrupted_login_shows_no_key(kind, supply, silent_url, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt if current_thread() is main_thread() else ConnectionResetError(errno.ECONNRESET, "")

    monkeypatch.setattr(AgentConnection, "_wait", interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        connect(kind, silent_url, supply(KEY), timeout=30)
    assert leaks(caught.value) == []
    assert caught.traceback[-1].name == "interrupt"


def test_error_that_the_program_is_handling_keeps_its_variables():
    def fail(order):
        raise LookupError

    try:
        fail(7)
    except LookupError:
        with pytest.raises(InvalidArgument) as caught:
            holdfast.sync.connect("no url", KEY)
    assert caught.value.__context__.__traceback__.tb_next.tb_frame.f_locals == {"order": 7}
