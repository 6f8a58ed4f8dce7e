"""The users of the soak. Locust loads this file after ``loadtests/locust/locustfile.py``.

The comment beside ``pace`` gives the operations per second of all users of the class at ``--rate 10``.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
from collections.abc import Iterator
from typing import ClassVar, Final

import gevent

from holdfast.locust import RequestFailed
from holdfast.locust._connection import host_connection
from holdfast.locust._messages import CLOSE
from loadtests.locust import scenarios
from loadtests.locust.catalogue import NOISY_TENANT
from loadtests.locust.user import TenantUser
from loadtests.soak.plan import AGENT_VARIABLE, JOBS_LABEL, USERS

CROWDED_TENANT: Final = 0
"""The tenant of all users who contend for locks."""
REUSED_NAMES: Final = 8
NAMES_AT_ONCE: Final = 20


class _Quiet(TenantUser):
    """A user of a quiet tenant. The users of each class take turns among those tenants."""

    abstract = True
    label = "sdk"
    _turns: ClassVar[Iterator[int]]

    def __init_subclass__(cls) -> None:
        cls._turns = itertools.count()

    def choose_tenant(self, count: int) -> int:
        if self.tenant is not None:
            return self.tenant
        index = next(self._turns) % (count - 1)
        return index + (index >= NOISY_TENANT)


class _ThroughAgent(_Quiet):
    abstract = True
    label = "agent"

    def address(self) -> str:
        return os.environ[AGENT_VARIABLE]


class NewNames(_Quiet):
    """A user who locks each name only once, so that anything that a process keeps for a name adds up.

    It locks several names at once, because two cores cannot serve a message for each operation of so many tenants.
    """

    pace = 0.005  # 1,998

    def prepare(self) -> None:
        self._names = (f"{self.own}/order/{number}" for number in itertools.count())
        gevent.sleep(self.wait_time() / 2)
        self.get(self.own)  # Connect once, before several greenlets use the client.

    def wait_time(self) -> float:
        # With a constant wait, all tenants would call in the same second.
        return random.uniform(0, 2 / (self.pace * self.options.rate))

    def step(self) -> None:
        cycles = [gevent.spawn(self._cycle) for _ in range(NAMES_AT_ONCE)]
        try:
            gevent.joinall(cycles, raise_error=True)
        finally:
            gevent.joinall(cycles)  # The client is closed as soon as a stopped user has ended.

    def _cycle(self) -> None:
        with contextlib.suppress(RequestFailed):  # It has been counted.
            grant = self.acquire(next(self._names))
            self.release(grant)
            self.checker.forget(grant.name)


class ShortLivedClients(_Quiet):
    """A user who connects anew for each lock, as a cron job does."""

    pace = 0.1  # 6

    def step(self) -> None:
        self.release(self.acquire(f"{self.own}/cron"))
        host_connection().notify(self._caller_id, CLOSE)
        self._caller_id, self._is_open = next(self._caller_ids), False


class Hot(_Quiet, scenarios.HotLocks):
    tenant = CROWDED_TENANT
    pace = 0.5  # 80


class Jobs(_Quiet, scenarios.JobScheduler):
    label = JOBS_LABEL
    tenant = CROWDED_TENANT
    pace = 0.5  # 200


class Permits(_Quiet, scenarios.Semaphores):
    tenant = CROWDED_TENANT
    pace = 0.5  # 40


class SessionLocks(_Quiet, scenarios.Sessions):
    pace = 0.04  # 83


class Renewals(_Quiet, scenarios.Keepalive):
    pace = 0.2  # 10


class Reads(_Quiet, scenarios.Inspection):
    pace = 0.5  # 28


class AgentReusedNames(_ThroughAgent):
    """A user who reuses a few names so soon that the agent grants them locally."""

    label = "agent local"
    pace = 1.0  # 600

    def prepare(self) -> None:
        self._names = itertools.cycle(f"{self.own}/{number}" for number in range(REUSED_NAMES))

    def step(self) -> None:
        self.release(self.acquire(next(self._names)))


class AgentManyNames(_ThroughAgent, scenarios.Uncontended):
    pace = 1.0  # 200


class AgentHot(_ThroughAgent, scenarios.HotLocks):
    tenant = CROWDED_TENANT
    pace = 0.5  # 40


class HttpLocks(_Quiet, scenarios.Uncontended):
    through = label = "http"
    pace = 0.4  # 80


class GrpcLocks(_Quiet, scenarios.Uncontended):
    through = label = "grpc"
    pace = 0.2  # 20


class Noisy(scenarios.Flood):
    """A user of the noisy tenant. Its pace is limited, so that it leaves the CPU to the other users."""

    through = "http"
    pace = 2.0


for _name, _count in USERS.items():
    globals()[_name].fixed_count = _count
