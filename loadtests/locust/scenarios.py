"""The behaviour of users in each scenario. ``locustfile`` combines every scenario with every interface."""

from __future__ import annotations

import itertools
import os
import random
import time
from collections import Counter
from typing import ClassVar, Final

from holdfast.locust import Grant, Outcome, RequestFailed
from holdfast_cli.bench.bulk.names import BulkNames

from . import fleet_mix
from .catalogue import NOISY_TENANT
from .sync_user import SyncUser
from .user import TenantUser
from .zipf import Zipf

OWN_NAMES: Final = 1000
"""The number of names that a user cycles through. Reuse keeps memory bounded, and lets the checker compare tokens."""
HOT_NAMES: Final = 8
HOT_WAIT_S: Final = 10.0
HOLD_S: Final = 0.002
ZIPF: Final = Zipf(10_000, 1.1)
SEMAPHORES: Final = 16
CAPACITY: Final = 8
PERMITS_MAX: Final = 3
SESSION_LOCKS: Final = 50
JOBS: Final = 200
JOB_TRIES: Final = 5
JOB_S: Final = 0.02
BULK_NAMES: Final = 128
BULK_HOLD_S: Final = 0.02
RNG: Final = random.Random()


class Uncontended(TenantUser):
    """A user who acquires and releases private locks, one at a time."""

    def prepare(self) -> None:
        self._names = itertools.cycle(f"{self.own}/{number}" for number in range(OWN_NAMES))

    def step(self) -> None:
        self.release(self.acquire(next(self._names)))


class HotLocks(TenantUser):
    """A user who queues with all other users for the same eight locks. Acquire latency includes the wait."""

    def step(self) -> None:
        grant = self.acquire(f"load/hot/{random.randrange(HOT_NAMES)}", wait=HOT_WAIT_S)
        time.sleep(HOLD_S)
        self.release(grant)


class ZipfNames(TenantUser):
    """A user who queues for one of 10,000 locks, a few of which are very popular."""

    def step(self) -> None:
        grant = self.acquire(f"load/zipf/{ZIPF.draw(RNG)}", wait=HOT_WAIT_S)
        time.sleep(HOLD_S)
        self.release(grant)


class Semaphores(TenantUser):
    """A user who acquires one to three of a semaphore's eight permits."""

    def step(self) -> None:
        name, permits = f"load/semaphore/{random.randrange(SEMAPHORES)}", random.randint(1, PERMITS_MAX)
        grant = self.acquire(name, wait=HOT_WAIT_S, permits=permits, capacity=CAPACITY)
        time.sleep(HOLD_S)
        self.release(grant)


class Sessions(TenantUser):
    """A user who acquires fifty locks in a session, and releases them by ending the session."""

    def step(self) -> None:
        session = self.open_session()
        grants: list[Grant] = []
        try:
            for number in range(SESSION_LOCKS):
                grants.append(self.acquire(f"{self.own}/{number}", session=session))
        finally:
            self.end_session_of(session, grants)


class JobScheduler(TenantUser):
    """A worker who looks for a free job without waiting, works on it, renews the lock and checks that it is still
    held."""

    def step(self) -> None:
        for _ in range(JOB_TRIES):
            try:
                grant = self.acquire(f"load/jobs/{random.randrange(JOBS)}")
            except RequestFailed as error:
                if error.outcome is not Outcome.BUSY:
                    raise
            else:
                self._work(grant)
                return

    def _work(self, grant: Grant) -> None:
        try:
            time.sleep(JOB_S)
            self.renew(grant)
            if not self.check(grant):
                self.report_violation(
                    f"lost: {grant.name!r} is not held under token {grant.token} right after its renewal"
                )
        finally:
            self.release(grant)


class Quiet(Uncontended):
    """A user of the quiet tenant, who sends few requests while another tenant floods the service."""

    tenant: ClassVar[int | None] = 0
    pace: ClassVar[float] = 0.1


class Flood(Uncontended):
    """A user of the flooding tenant, who sends as fast as possible and ignores Retry-After. The verdict excludes it."""

    tenant: ClassVar[int | None] = NOISY_TENANT
    label: ClassVar[str] = "flood"
    is_judged: ClassVar[bool] = False
    pace: ClassVar[float] = 0.0

    def backoff(self, error: RequestFailed) -> float:
        return 0.0


class Keepalive(TenantUser):
    """A user who holds one lock and keeps renewing it."""

    def prepare(self) -> None:
        self._grant = self.acquire(f"{self.own}/kept")

    def step(self) -> None:
        self.renew(self._grant)


class Inspection(TenantUser):
    """A user who makes nine read requests for every lock that it acquires."""

    def prepare(self) -> None:
        self._kept = self.acquire(f"{self.own}/kept")

    def step(self) -> None:
        look = random.randrange(10)
        if look < 6:
            self.get(f"load/hot/{random.randrange(HOT_NAMES)}")
        elif look < 8:
            self.check(self._kept)
        elif look < 9:
            self.count(self.own)
        else:
            self.release(self.acquire(f"{self.own}/cycle"))


class Bulk(SyncUser):
    """A user who takes the free ones of 128 names in one call, like a caller of ``holdfast bench --mode bulk``."""

    def prepare(self) -> None:
        self._names = BulkNames("load/bulk", self.own, BULK_NAMES)

    def step(self) -> None:
        contended = self._names.contended(BULK_NAMES)
        tokens, until_s = self._request("acquire all", names=self._names.own(BULK_NAMES - len(contended)) + contended)
        try:
            if fault := self.checker.granted_all(tokens, until_s):
                self.report_violation(fault)
            time.sleep(BULK_HOLD_S)
        finally:
            self.checker.release_all(tokens)
            self._request("release all")


class Fleet(SyncUser):
    """A process behind an agent, which follows ``fleet_mix`` at random times. Each tenant has users on every agent."""

    weight = fleet_mix.TENANTS - 1
    _turns: ClassVar = itertools.count()
    _users_by_tenant: ClassVar = Counter[int]()
    _agents: ClassVar = os.environ.get(fleet_mix.AGENTS_VARIABLE, "").split()
    uses_cache = bool(_agents)

    def choose_tenant(self, count: int) -> int:
        quiet = [index for index in range(count) if index != NOISY_TENANT]
        tenant = quiet[next(self._turns) % len(quiet)] if self.tenant is None else super().choose_tenant(count)
        self._users_by_tenant[tenant] += 1
        self._number = self._users_by_tenant[tenant]
        self._rng = random.Random(f"{tenant}/{self._number}")
        return tenant

    def address(self) -> str:
        return self._agents[self._number % len(self._agents)] if self._agents else super().address()

    def prepare(self) -> None:
        self._due_s = time.monotonic()

    def wait_time(self) -> float:
        # Slow responses must not lower the load, so a user catches up on delays of up to a second.
        self._due_s = max(self._due_s, time.monotonic() - 1) + self._rng.expovariate(self.options.rate)
        return max(self._due_s - time.monotonic(), 0.0)

    def step(self) -> None:
        [kind] = self._rng.choices([*fleet_mix.MIX], [*fleet_mix.MIX.values()])
        if kind == "poll":
            self.get(self._name("polled"))
            return
        with self.lock(name := self._name(kind), wait=HOT_WAIT_S):
            time.sleep(fleet_mix.HOLD_S[kind])
        if kind == "new":
            self.checker.forget(name)

    def _name(self, kind: str) -> str:
        number = self._rng.getrandbits(64) if kind == "new" else self._rng.randrange(fleet_mix.NAMES[kind])
        return f"{self.own if kind in ('reused', 'new') else 'load'}/{kind}/{number}"


class FleetAboveQuota(Fleet):
    """A process of the tenant whose rate limit is too low for the same load. The verdict excludes it."""

    weight = 1
    tenant: ClassVar[int | None] = NOISY_TENANT
    label: ClassVar[str] = "above quota"
    is_judged: ClassVar[bool] = False
