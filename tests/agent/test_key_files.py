"""Clients whose API key is replaced in its file, revoked or suspended, on every path to the service."""

import asyncio
import contextlib
import os
import re
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.errors import Forbidden, LockLost, Unauthenticated
from tests.support.polling import until, wait_until
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

TTL_S = 10
PATIENCE_S = 40
"""The limit for anything that must happen. The clients' timeout is longer, so it cannot be the cause."""


class Caller:
    """Gives the two clients one asynchronous interface."""

    def __init__(self, client, name):
        self.client, self.name = client, name
        self.blocks = isinstance(client, holdfast.sync.Client)

    async def __call__(self, function, *arguments):
        work = asyncio.to_thread(function, *arguments) if self.blocks else function(*arguments)
        return await asyncio.wait_for(work, PATIENCE_S)

    async def acquire(self, suffix, **options):
        return await self(self.client.lock(f"{self.name}/{suffix}", **{"ttl": TTL_S, **options}).acquire)

    async def watch(self, suffix):
        """Start a watch, and return a function that waits for its next change."""
        changes, following = self.client.watch(f"{self.name}/{suffix}"), next if self.blocks else anext
        await self(following, changes)
        return lambda: self(following, changes)


class Scene:
    """A new tenant, an agent, and a key file that is a link, as in a mounted Kubernetes secret."""

    def __init__(self, service, folder, monkeypatch, stack):
        self.service, self.folder, self.monkeypatch, self.stack = service, folder, monkeypatch, stack
        self.file, self.tenant = folder / "key", f"t{secrets.token_hex(4)}"

    async def start(self):
        enter, url = self.stack.enter_async_context, self.service.url
        self.operator = await enter(holdfast.admin.connect(url, self.service.operator_key))
        self.other = await enter(holdfast.connect(url, (await self.operator.create_tenant(self.tenant)).api_key))
        self.key = await self.new_key()
        self.mount(self.key)
        option = f"{os.getuid()}:{self.file}"
        agent = RunningAgent(self.service, self.folder / "a.sock", "--key-file", option, program=HOLDFAST)
        self.agent = self.stack.enter_context(agent)
        self.monkeypatch.delenv("HOLDFAST_API_KEY", raising=False)
        self.monkeypatch.setenv("HOLDFAST_API_KEY_FILE", "key")

    async def new_key(self):
        return (await self.operator.create_key(self.tenant, role="admin")).api_key

    def mount(self, text):
        target = self.folder / secrets.token_hex(4)
        target.write_text(text)
        target.with_suffix(".link").symlink_to(target)
        target.with_suffix(".link").replace(self.file)

    async def connect(self, *keys):
        """Return a caller for each path and key. None selects the client's key file, and "" the agent's."""
        agent, callers = f"holdfast+unix://{self.agent.path}", []
        paths = [(self.service.url, "client"), (self.service.url, ""), (agent, "client"), (agent, "agent"), (agent, "")]
        with contextlib.chdir(self.folder):
            for key in keys:
                for url, held_by in paths[2:] if key == "" else paths:
                    if held_by:
                        connecting = holdfast.connect(url, key, timeout=60, held_by=held_by)
                        client = await self.stack.enter_async_context(connecting)
                    else:
                        client = self.stack.enter_context(holdfast.sync.connect(url, key, timeout=60))
                    callers.append(Caller(client, f"{len(callers)}-{held_by or 'threads'}-{secrets.token_hex(2)}"))
        return callers

    async def queue(self, caller, **options):
        """Return a lock of another client, and the task in which the caller waits for it."""
        blocker = await self.other.lock(f"{caller.name}/awaited").acquire()
        waiting = asyncio.create_task(caller.acquire("awaited", **options))
        while not (await self.other.get(blocker.name)).waiters and not waiting.done():
            await asyncio.sleep(0.01)
        return blocker, waiting

    async def disconnection(self):
        """Wait until the router has closed the connections of the old key."""
        await until(lambda: "lost the connection" in self.agent.said(), PATIENCE_S)

    async def close(self, callers):
        """Close the clients together, because each may wait a second for a connection."""
        await asyncio.gather(*(caller(caller.client.close) for caller in callers))


@pytest.fixture
async def scene(service, tmp_path, monkeypatch):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    async with contextlib.AsyncExitStack() as stack:
        scene = Scene(service, tmp_path, monkeypatch, stack)
        await scene.start()
        yield scene


async def rotate_with_overlap(scene):
    scene.mount((await scene.operator.rotate_key(scene.key, overlap=1)).api_key)
    await scene.disconnection()


async def revoke_while_half_written(scene):
    key = await scene.new_key()
    scene.mount(key[:30])
    await scene.operator.revoke_key(scene.key)
    await scene.disconnection()
    scene.mount(key)


@pytest.mark.long
@pytest.mark.parametrize("rotate", [rotate_with_overlap, revoke_while_half_written])
async def test_clients_keep_locks_sessions_waits_and_watches_through_rotation(scene, rotate):
    async def begin(caller):
        session = caller.client.session(ttl=TTL_S)
        locks = [await caller.acquire("plain"), await caller.acquire("session", session=session)]
        return caller, locks, await caller.watch("watched"), *await scene.queue(caller)

    async def finish(caller, locks, next_change, blocker, waiting):
        await caller.acquire("watched")
        assert (await next_change()).holders
        for lock in locks:
            await until(lambda: time.monotonic() + lock.remaining() > revoked_s + TTL_S, PATIENCE_S)  # noqa: B023
            await caller(lock.release)
            assert await scene.other.try_lock(lock.name)
        await blocker.release()
        assert (await waiting).held

    script = "echo started; read line"
    command = await asyncio.create_subprocess_exec(
        HOLDFAST, "lock", "command", "--", "sh", "-c", script, cwd=scene.folder,
        env={**os.environ, "HOLDFAST_URL": scene.service.url}, stdin=PIPE, stdout=PIPE,
    )  # fmt: skip
    try:
        await command.stdout.readline()
        with contextlib.chdir(scene.folder):
            admin = await scene.stack.enter_async_context(holdfast.admin.connect(scene.service.url))
        states = await asyncio.gather(*map(begin, await scene.connect(None, "")))
        await rotate(scene)
        revoked_s = time.monotonic()
        await asyncio.gather(*(finish(*state) for state in states))
        await admin.create_key()
    finally:
        await command.communicate(b"\n")
    assert command.returncode == 0
    assert await scene.other.try_lock("command")


@pytest.mark.long
@pytest.mark.parametrize("error", [Unauthenticated, Forbidden])
async def test_calls_waits_and_watches_fail_after_revocation_or_suspension(scene, error):
    busy, idle = await scene.connect(scene.key), await scene.connect(scene.key)
    waits = [(await scene.queue(caller, ttl=600))[1] for caller in busy]
    watches = [await caller.watch("watched") for caller in busy]
    await (scene.operator.suspend_tenant(scene.tenant) if error is Forbidden else scene.operator.revoke_key(scene.key))
    for waiting, next_change in zip(waits, watches, strict=True):
        with pytest.raises(error) as failure:
            await waiting
        assert not failure.value.definite
        with pytest.raises(error):
            await next_change()
    for caller in busy + idle:
        with pytest.raises(error) as failure:
            await caller.acquire("new")
        assert failure.value.definite or caller in idle
    for caller in busy:
        with pytest.raises(error):
            await caller(caller.client.get, "name")
    await scene.close(busy + idle)


@pytest.mark.long
@pytest.mark.parametrize("cause", [r"is suspended \(reason: unpaid bill\)", "API key was revoked"])
async def test_lost_locks_name_the_suspension_or_revocation(scene, cause):
    async def loss_of(caller, held):
        await until(lambda: not held.remaining(), PATIENCE_S)
        with pytest.raises(LockLost, match=f"the service refuses this client: .*{cause}"):
            await caller(held.release)

    async def start_command(number, url):
        command = await asyncio.create_subprocess_exec(
            HOLDFAST, "lock", f"command{number}", "--ttl", "6", "--", "sh", "-c", "echo; exec sleep 60",
            cwd=scene.folder, env={**os.environ, "HOLDFAST_URL": url}, stdout=PIPE, stderr=PIPE,
        )  # fmt: skip
        await command.stdout.readline()
        return command

    commands = await asyncio.gather(
        *map(start_command, "12", (scene.service.url, f"holdfast+unix://{scene.agent.path}"))
    )
    callers = await scene.connect(scene.key)
    holds = [await caller.acquire("held", ttl=6) for caller in callers]
    if "suspended" in cause:
        await scene.operator.suspend_tenant(scene.tenant, reason="unpaid bill")
    else:
        await scene.operator.revoke_key(scene.key)
    await asyncio.gather(*map(loss_of, callers, holds))
    for command in commands:
        assert re.search(f"was lost while the command ran: .*{cause}", (await command.communicate())[1].decode())
    await scene.close(callers)


@pytest.mark.long
async def test_key_of_another_tenant_is_refused_until_the_file_is_corrected(scene):
    async def is_refused(caller):
        with contextlib.suppress(Forbidden, Unauthenticated):
            await caller((await caller.acquire(secrets.token_hex(4))).release)
            return False
        return True

    callers = await scene.connect(None)
    assert not any(await asyncio.gather(*map(is_refused, callers)))
    scene.mount(scene.service.api_key)
    await scene.operator.revoke_key(scene.key)
    assert all(await asyncio.gather(*map(is_refused, callers)))
    scene.mount(await scene.new_key())
    assert not any(await asyncio.gather(*map(is_refused, callers)))


@pytest.mark.long
async def test_process_with_only_the_revoked_key_gains_nothing_from_its_neighbours_new_key(scene):
    follower, stranger = (await scene.connect(None))[-1], (await scene.connect(scene.key))[-1]
    kept, short = await follower.acquire("kept", ttl=600), await stranger.acquire("short", ttl=3)
    long = await stranger.acquire("long", ttl=600)
    scene.mount(await scene.new_key())
    await scene.operator.revoke_key(scene.key)
    await scene.disconnection()
    await follower(kept.renew)
    with pytest.raises(Unauthenticated):
        await stranger(long.renew)
    with pytest.raises(Unauthenticated):
        await stranger.acquire("new")
    await scene.other.lock(short.name, wait=PATIENCE_S).acquire()
    assert not short.held
    await asyncio.to_thread(scene.agent.reload)
    await follower(kept.renew)
    with pytest.raises(Unauthenticated):
        await stranger(long.renew)


@pytest.mark.long
@pytest.mark.parametrize("order", ["keys first", "revocation first", "restart first", "reload between"])
async def test_programs_keep_their_locks_and_waits_when_their_shared_key_is_split(scene, order):
    programs = []
    for prefix in ("billing/", "mail/"):
        file = scene.folder / prefix[:-1]
        file.write_text(scene.key)
        scene.monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
        caller = Caller(scene.stack.enter_context(holdfast.sync.connect(scene.agent.url, timeout=60)), prefix[:-1])
        key = (await scene.operator.create_key(scene.tenant, prefix=prefix)).api_key
        programs.append((caller, file, key, await caller.acquire("leader", ttl=6)))
    if order == "restart first":
        await asyncio.to_thread(scene.agent.stop)
        await asyncio.to_thread(scene.agent.start)
    waits = []
    for caller, *_ in programs:
        for _ in range(3):  # The agent keeps this lock idle.
            await caller((await caller.acquire("reused")).release)
        waits.append(await scene.queue(caller, ttl=3, wait=PATIENCE_S))
    if order == "revocation first":
        await scene.operator.revoke_key(scene.key)
    for _, file, key, _ in programs:
        file.write_text(key)
    if order != "revocation first":
        for caller, *_ in programs:
            await asyncio.to_thread(wait_until, lambda caller=caller: is_forbidden(caller), "the new key", PATIENCE_S)
        if order == "reload between":
            await asyncio.to_thread(scene.agent.reload)
        await scene.operator.revoke_key(scene.key)
    await asyncio.sleep(7)
    for (caller, _, _, lock), (blocker, waiting) in zip(programs, waits, strict=True):
        await caller(lock.renew)
        await caller(lock.release)
        await blocker.release()
        assert (await waiting).held


def is_forbidden(caller):
    try:
        caller.client.lock(f"outside/{secrets.token_hex(4)}").acquire().release()
    except Forbidden:
        return True
    return False
