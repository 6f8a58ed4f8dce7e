"""One way to hold a lock in one scenario. Each case has its own tenant, so all of the tenant's locks belong to it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from http.client import HTTPConnection

import holdfast

from .checks import check_grants, check_loss, describe
from .holder import PATIENCE_S, START_S, Holder, Late, NotKept, Timeline, wait_until
from .stage import Agent, Stage, environment
from .ways import Arguments, Trait, Way

FOLDER = "{jobs}"
NAME = f"{FOLDER}/nightly"
WAIT_S = 200
RIVAL_TTL_S = 120
LONG_TTL_S = 60
"""A TTL that outlasts its scenario, so that no expiry can hide a lock that was left behind."""


class Rival(Timeline):
    """A caller in the suite's process that no fault of the proxy or agent reaches."""

    def __init__(self, label: str, acquiring: Awaitable[holdfast.Lock]) -> None:
        super().__init__(label, RIVAL_TTL_S)
        self._lock: holdfast.Lock | None = None
        self.task = asyncio.ensure_future(self._acquire(acquiring))

    async def _acquire(self, acquiring: Awaitable[holdfast.Lock]) -> None:
        self._lock = await acquiring
        self.note("granted", self._lock.token)

    async def granted(self, timeout_s: float = PATIENCE_S) -> Rival:
        await asyncio.wait([self.task], timeout=timeout_s)
        if not self.task.done():
            raise Late(f"waited {timeout_s} s for {self.label} to get the lock")
        self.task.result()
        return self

    async def release(self) -> None:
        """Release the lock, which must still be the rival's."""
        self.note("stopped")
        await self._lock.release()
        self.note("ended", "ok")


class Case:
    client: holdfast.Client
    """A client with the tenant's key of role admin."""
    key_id: str
    api_key: str
    """The holders' key."""

    def __init__(self, stage: Stage, way: Way, ttl_s: int) -> None:
        self.stage = stage
        self.way = way
        self.ttl_s = ttl_s
        self.tenant = way.id.replace("_", "-")
        self.agent = stage.agent
        self.saves = False
        """Whether new holders use the lock's checkpoint."""
        self._holders: list[Holder] = []
        self._rivals: list[Rival] = []
        self._skipped: holdfast.Lock | None = None
        """The lock that holders with ``skip_held`` must skip and leave alone."""
        self._stack = contextlib.AsyncExitStack()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with self._stack:
            await self._create_tenant()
            yield

    @property
    def callers(self) -> list[Timeline]:
        return [*self._holders, *self._rivals]

    def describe(self, stalls: Timeline) -> str:
        errors = "".join(f"\n{holder.label} wrote:\n{holder.errors}" for holder in self._holders if holder.errors)
        return describe([self.stage.faults, stalls, *self.callers]) + errors

    # Callers.

    def start(self, *options: str, wait_s: int = WAIT_S) -> Holder:
        number = len(self._holders) + 1
        settings = self.stage.settings | ({"HOLDFAST_API_KEY": self.api_key} if self.api_key else {})
        if self.way.has(Trait.AGENT):
            settings["HOLDFAST_URL"] = self.agent.url
        if self.saves:
            settings["PYTEST_SAVES"] = "1"
        given = Arguments(NAME, self.ttl_s, wait_s, self.stage.folder / f"{self.way.id}-{number}", self.stage.built)
        holder = Holder(f"holder {number}", self.way, given, environment(**settings), self.stage.prefix, *options)
        self._stack.callback(holder.close)
        self._holders.append(holder)
        return holder

    async def hold(self, *options: str) -> Holder:
        """Start a holder and wait until it has the lock."""
        async with self.stage.starting:
            holder = self.start(*options)
            await holder.reported("granted", START_S)
        return holder

    async def enqueue(self, place: int = 1) -> Holder:
        """Start a holder and wait until it is in the queue."""
        async with self.stage.starting:
            holder = self.start()
            await self._await_usage("waiters", place, START_S)
        return holder

    def rival(self) -> Rival:
        """Let a rival wait for the lock. The rival of a tree lock asks for the folder above it."""
        is_tree = self.way.recipe == "tree"
        return self._rival(self.client.lock(FOLDER if is_tree else NAME, ttl=RIVAL_TTL_S, tree=is_tree).acquire())

    def thief(self, *, now: bool = False) -> Rival:
        thief = self._rival(self.client.steal(NAME, ttl=RIVAL_TTL_S, now=now))
        if now:
            thief.note("does not wait")
        return thief

    def _rival(self, acquiring: Awaitable[holdfast.Lock]) -> Rival:
        rival = Rival(f"rival {len(self._rivals) + 1}", acquiring)
        self._stack.callback(rival.task.cancel)
        self._rivals.append(rival)
        return rival

    # The tenant.

    async def _create_tenant(self) -> None:
        async with self.stage.starting:
            self._admin_key = (await self.stage.operator.create_tenant(self.tenant)).api_key
            await self.use_new_key()
            connecting = holdfast.connect(
                self.stage.cluster.url, self._admin_key, tls=self.stage.tls, timeout=PATIENCE_S
            )
            self.client = await self._stack.enter_async_context(connecting)
        if self.way.recipe == "skip_held":
            self._skipped = await self.client.lock("another", ttl=LONG_TTL_S).acquire()
        await self.offer()

    async def use_tenant_in(self, group: int) -> None:
        """Switch to a tenant whose name belongs to ``group``. A name's slot depends on the tenant's number."""
        first, attempts = self.tenant, itertools.count(2)
        while self.client._transport.core.group_of(NAME).number != group:
            self.tenant = f"{first}-{next(attempts)}"
            await self._create_tenant()

    async def offer(self) -> None:
        """Offer the name if the way is a claim."""
        if self.way.recipe == "claim":
            await self.client.offer(NAME)

    async def use_new_key(self) -> None:
        made = await self.stage.operator.create_key(self.tenant)
        self.key_id, self.api_key = made.key.id, made.api_key

    async def use_key_file(self) -> Callable[[], Awaitable[None]]:
        """Give the case an agent that has the holders' key in a file, and return a function that replaces that key."""
        file = self.stage.folder / f"{self.way.id}.key"

        async def replace_key() -> None:
            await self.use_new_key()
            file.with_suffix(".new").write_text(self.api_key)
            file.with_suffix(".new").replace(file)
            self.api_key = ""

        await replace_key()
        await self.use_own_agent("--key-file", f"{os.getuid()}:{file}")
        return replace_key

    async def use_own_agent(self, *options: str) -> None:
        self.agent = Agent(self.stage, self.way.id, *options)
        async with self.stage.starting:
            self._stack.push_async_callback(self.agent.stop)
            await self.agent.start()

    async def release_by_token(self, token: int) -> bool:
        """Release a grant over HTTP, as a program does that was handed its LockID. Return whether it was held."""
        headers = {"Authorization": f"Bearer {self._admin_key}", "Content-Type": "application/json"}

        def post() -> int:
            with contextlib.closing(HTTPConnection(address, timeout=PATIENCE_S)) as connection:
                connection.request("POST", "/v1/release", json.dumps({"name": NAME, "token": token}), headers)
                return connection.getresponse().status

        address = self.stage.cluster.http_url.removeprefix("http://")
        return await asyncio.to_thread(post) == 200

    async def reach_service(self) -> None:
        """Wait until a new client gets a response through the proxy."""
        url = self.stage.settings["HOLDFAST_URL"]
        async with holdfast.connect(url, self._admin_key, timeout=PATIENCE_S) as client:
            await client.get("unused")

    async def holder_at_service(self) -> holdfast.HolderInfo:
        """Wait until the service has granted the name."""

        async def holders() -> tuple[holdfast.HolderInfo, ...]:
            return (await self.client.get(NAME)).holders

        return (await wait_until(holders, "the service to grant the lock"))[0]

    async def has_waiters(self, count: int) -> None:
        await self._await_usage("waiters", count)

    async def _await_usage(self, quota: str, count: int, timeout_s: float = PATIENCE_S) -> None:
        async def is_reached() -> bool:
            try:
                [usage] = [usage async for usage in self.stage.operator.usage(self.tenant)]
            except holdfast.Unavailable:  # After a restart, the operator makes one short attempt to connect.
                return False
            return usage.quotas[quota].used == count

        await wait_until(is_reached, f"the tenant to have {count} {quota}", timeout_s)

    # Checks.

    @property
    def patience_s(self) -> int:
        """How long a lock may stay closed. With a long TTL this is less than the TTL, so the lock must be released."""
        return PATIENCE_S + (0 if self.ttl_s >= LONG_TTL_S else 2 * self.ttl_s)

    async def loses(self, holder: Holder, fault_at: float, reason: str = "") -> None:
        """Check that every signal and the outcome report the loss, by the deadline that the holder knew."""
        await holder.ends_with("lost", self.patience_s)
        deadline = fault_at + self.ttl_s
        told = [float(report.details[0]) for report in holder.all("relies") if report.details]
        if told and not self.way.has(Trait.ONLY_LISTENS):
            deadline = min(deadline, max(told))
        with contextlib.suppress(AssertionError):  # check_loss names the signal that is missing
            await wait_until(lambda: {r.details[0] for r in holder.all("lost")} >= set(self.way.signals), "signals", 2)
        check_loss(holder, self.way.signals, deadline, reason)

    async def keeps(self, holder: Holder) -> None:
        """Check that the holder keeps its lock for longer than any lease that it has now."""
        until = time.monotonic() + self.ttl_s + 0.5
        await wait_until(lambda: holder.first("lost") or time.monotonic() > until, "a TTL to pass", 2 * self.ttl_s)
        if holder.first("lost"):
            raise NotKept(f"{holder.label} lost a lock that it should have kept")

    async def check_end(self) -> None:
        """Check what holds for every scenario. The programs still run, so that their exit hides nothing."""
        for rival in [rival for rival in self._rivals if not rival.first("stopped")]:
            await rival.granted(self.patience_s)
            await rival.release()
        await self.has_waiters(0)
        await self._check_record()
        await (await self.rival().granted(self.patience_s)).release()
        if self._skipped is not None:
            assert await self._skipped.owned(), "a holder has ended the lock that it should have skipped"
            await self._skipped.release()
        await wait_until(self._holds_nothing, "the tenant to hold nothing", self.patience_s)
        for holder in self._holders:
            await holder.exit()
        await self._await_usage("sessions", 0, self.patience_s)
        check_grants(self.callers)

    async def _holds_nothing(self) -> bool:
        return not [info async for info in self.client.list() if info.held or info.waiters]

    async def _check_record(self) -> None:
        """Check that a recipe has recorded success if, and only if, a holder was told so."""
        if self.way.recipe not in ("once", "claim"):
            return
        marks = {mark.kind: mark.value for mark in (await self.client.get(NAME)).marks}
        is_recorded = marks.get("window", 0) > 0 if self.way.recipe == "once" else "offer" not in marks
        has_succeeded = any(holder.outcome == "ok" for holder in self._holders)
        assert is_recorded == has_succeeded, f"a holder has succeeded: {has_succeeded}, but the marks are {marks}"
