"""Threads and tasks that share fenced resources and guard objects, and are held up at seeded places."""

from __future__ import annotations

import asyncio
import io
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial

import pytest

from holdfast.fencing import TokenTooOld, files
from holdfast.fencing.redis import execute
from holdfast.fencing.web import FencedASGI, FencedWSGI
from tests.sdk.fencing.redis_store import server, store
from tests.sdk.fencing.web_apps import path_of
from tests.support.polling import wait_until
from tests.support.redis_server import needs_redis

__all__ = ["server", "store"]  # fixtures

PROGRAMS = 20
THREADS = 4
STEPS = 8
PATIENCE_S = 20


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return tmp_path / "total"


def run_threads(work, seed, count=THREADS):
    """Call ``work(chance)`` in threads that inherit the caller's context, and that pause at lines of the helpers."""

    def run(index):
        pauses = random.Random(f"pauses {seed} {index}")

        def trace(frame, event, _):
            if not frame.f_globals.get("__name__", "").startswith("holdfast.fencing"):
                return None
            if pauses.random() < 0.01:
                time.sleep(pauses.choice([0.0001, 0.002]))  # a seeded delay varies the order of the threads
            return trace

        sys.settrace(trace)
        work(random.Random(f"steps {seed} {index}"))

    with ThreadPoolExecutor(count) as pool:
        for thread in [pool.submit(copy_context().run, run, index) for index in range(count)]:
            thread.result()


def is_free(path, token):
    with suppress(files.GuardTimeout):
        Context().run(files.remove, path, token, wait=0)
        return True
    return False


def wsgi_put(app, guard, token):
    environ = {"REQUEST_METHOD": "PUT", "HTTP_HOLDFAST_TOKEN": str(token), "wsgi.input": io.BytesIO()}
    return FencedWSGI(app, lambda *_: guard, path_of)(environ, lambda *_: None)


class FileProgram:
    """Uses one file in every way, with rising tokens and one guard object for each token."""

    def __init__(self, path, wait_s):
        self._path, self._wait_s = path, wait_s
        self._guards = {token: files.guard(path, token, wait=wait_s) for token in range(1, STEPS)}
        self._exclusive = threading.Lock()
        self._accepted = []

    def run(self, chance):
        ways = [self.block, self.stack, self.shared, self.children, self.task, self.request, self.write, self.remove]
        for step in range(STEPS):
            token, started_s = 1 + step // 3, time.monotonic()
            try:
                with suppress(TokenTooOld):
                    chance.choice(ways)(self._guards[token], token, chance)
            except files.GuardTimeout:
                assert self._wait_s < PATIENCE_S, "the guard stays held"
            assert time.monotonic() - started_s < self._wait_s + PATIENCE_S

    def work(self, token):
        self._accepted.append(token)
        time.sleep(0.001)  # another thread can overlap this one
        assert max(self._accepted) == token, "a body runs after a newer token was accepted"

    @contextmanager
    def alone(self):
        assert self._exclusive.acquire(blocking=False), "two bodies overlap"
        try:
            yield
        finally:
            self._exclusive.release()

    def block(self, guard, token, chance):
        with guard, self.alone():
            files.write(self._path, content := str(chance.random()), token)
            self.work(token)
            assert self._path.read_text() == content, "another write has passed the guard"

    def stack(self, guard, token, chance):
        with ExitStack() as stack:
            stack.enter_context(guard)
            self.block(guard, token, chance)

    def shared(self, guard, token, chance):
        with guard:
            for _ in range(5):
                guard.share()
                self.work(token)
                guard.check()

    def children(self, guard, token, chance):
        def child(_):
            with guard:
                self.work(token)

        with guard, self.alone():
            run_threads(child, chance.random(), 2)
            self.work(token)

    def task(self, guard, token, chance):
        async def run():
            with suppress(TimeoutError):
                async with asyncio.timeout(chance.random() / 100), guard:
                    with self.alone():
                        self.work(token)
                        await asyncio.sleep(0.001)

        asyncio.run(run())

    def request(self, guard, token, chance):
        def app(environ, start_response):
            with self.alone():
                self.work(token)
            start_response("200 OK", [])
            for _ in range(3):
                yield b"part"
                self.work(token)

        response = wsgi_put(app, guard, token)
        if hasattr(response, "close"):  # A refusal is a list.
            with closing(response):
                assert b"".join(response) == b"part" * 3

    def write(self, guard, token, chance):
        self._change(partial(files.write, self._path, "new"), token)

    def remove(self, guard, token, chance):
        self._change(partial(files.remove, self._path), token)

    def _change(self, change, token):
        newest = max(self._accepted, default=0)
        change(token, wait=self._wait_s)
        assert token >= newest, "a late change was accepted"
        self._accepted.append(token)


@pytest.mark.seeded
def test_file_guards_exclude_each_other_and_end_free_in_random_programs(path, first_seed, caplog):
    for seed in range(first_seed, first_seed + PROGRAMS):
        file = path.with_name(str(seed))
        run_threads(FileProgram(file, PATIENCE_S if seed % 3 else 0.01).run, seed)
        wait_until(partial(is_free, file, STEPS), f"the guard of program {seed} to be free", PATIENCE_S)
    assert not caplog.records


@needs_redis
@pytest.mark.seeded
def test_threads_that_share_a_redis_client_run_each_command_once_and_in_token_order(store, first_seed):
    tokens_by_position = {}

    def work(chance):
        token = 1
        for _ in range(50):
            token += chance.random() < 0.1
            try:
                (position,) = execute(store, "log", token, ("RPUSH", "log", token))
                tokens_by_position[position] = token
            except TokenTooOld as error:
                token = error.newest

    run_threads(work, first_seed)
    stored = list(map(int, store.lrange("log", 0, -1)))
    assert stored == sorted(stored)
    assert dict(enumerate(stored, 1)) == tokens_by_position


@contextmanager
def entered_elsewhere(guard, context):
    """Keep another thread inside ``with guard``."""

    def block():
        with guard:
            yield

    with ThreadPoolExecutor(1) as thread:
        steps = block()
        thread.submit(context.run, next, steps).result()
        try:
            yield
        finally:
            thread.submit(context.run, next, steps, None).result()


def test_block_that_ends_before_its_childs_block_on_the_same_guard_leaves_it_held(path):
    guard = files.guard(path, 1)
    with ExitStack() as child:
        with guard:
            child.enter_context(entered_elsewhere(guard, copy_context()))
        assert not is_free(path, 2)
    assert is_free(path, 2)


def test_share_leaves_another_threads_block_exclusive(path):
    guard = files.guard(path, 1)
    with ExitStack() as other:
        with guard:
            guard.share()
            other.enter_context(entered_elsewhere(guard, Context()))
            guard.share()
            late = copy_context()
        late.run(guard.share)
        assert not is_free(path, 1)


def test_stalled_wsgi_response_ends_only_its_own_block_of_a_shared_guard(path):
    def app(environ, start_response):
        start_response("200 OK", [])
        yield from (b"one", b"two")

    guard, earlier = files.guard(path, 1), set(threading.enumerate())
    with closing(wsgi_put(app, guard, 1)):
        watchdogs = set(threading.enumerate()) - earlier
        with entered_elsewhere(guard, Context()):
            for watchdog in watchdogs:
                watchdog.join(PATIENCE_S)
            assert not is_free(path, 1)


async def test_asgi_response_shares_only_its_own_block_of_a_shared_guard(path):
    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200})
        with entered_elsewhere(guard, Context()):
            await asyncio.sleep(0.4)  # The middleware calls share() again after 0.25 s.
            assert not is_free(path, 1)

    guard, messages = files.guard(path, 1), asyncio.Queue()
    messages.put_nowait({"type": "http.request"})
    scope = {"type": "http", "method": "PUT", "path": "/", "headers": [(b"holdfast-token", b"1")]}
    await FencedASGI(app, lambda *_: guard, path_of)(scope, messages.get, messages.put)


@pytest.mark.parametrize("change", [partial(files.write, data="late"), files.remove], ids=["write", "remove"])
def test_change_inside_a_guard_is_rejected_if_a_child_overtakes_it_with_a_newer_token(path, monkeypatch, change):
    def overtake(descriptor):
        monkeypatch.undo()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(copy_context().run, files.write, path, "new", 2).result()

    with files.guard(path, 1):
        monkeypatch.setattr(os, "fsync", overtake)
        with pytest.raises(TokenTooOld):
            change(path, token=1)
    assert path.read_text() == "new"
