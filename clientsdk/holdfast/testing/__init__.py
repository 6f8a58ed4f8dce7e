"""A kit for testing programs that use Holdfast (``docs/guide/test-kit.md``).

Add ``pytest_plugins = ["holdfast.testing"]`` to a ``conftest.py`` to get the fixtures. The classes work without pytest,
and the clients that they redirect reconnect to their own cluster afterwards.

Each test starts with existing clients reset, as if the process had just forked: they hold no locks in the test's
service, their caches are empty, and closed clients are reopened. An asyncio client can be used on a different event
loop in each test. With the default ``holdfast_isolation = fixtures``, these rules apply too:

- A client that is connected to a real cluster has its new calls redirected. Locks that it already holds there stay held
  and renewed, and can be released. A client without locks is disconnected for the test.
- A session or asyncio lock object that is held in a real cluster stays with that cluster, so new requests through it
  raise ``Forbidden``.
- At import time and in a fixture with a wider scope, ``connect()`` returns without connecting, and needs no URL or key.
- The clients of a child process connect to ``holdfast_tenant``. In a test with a simulation, they raise ``Forbidden``.
- Calls of ``holdfast.admin`` raise ``Forbidden``, unless they go to a cluster that the tests started.
- A thread that outlives its test uses the service of a later test while that test uses one of the fixtures. At other
  times its calls raise ``Forbidden``. A client that a test has created stays closed until the next such test.
- A client whose URL points to a cluster that the tests started is not redirected. Nor is one with the test tenant's key
  that connects to a proxy on this machine, or to an agent that the tests started.

In a simulation, only the sockets, the timers, the router and the log are replaced. Fencing tokens and session ids
repeat from one test to the next. After a fencing helper has been imported or has seen a token, however, the next
simulation starts above all earlier tokens, also those of earlier runs. ``expire``, and a lock name as a target, affect
only the first 256 holders of a lock.

PYTEST_DONT_REWRITE: without this marker, pytest warns if a ``conftest.py`` also imports this module.
"""

from __future__ import annotations

from .simulation import Simulation, SyncSimulation
from .tenants import Tenant, fresh_tenant, local_cluster
from .world import Stalled

__all__ = ["Simulation", "SyncSimulation", "Stalled", "Tenant", "local_cluster", "fresh_tenant"]

pytest_plugins = ["holdfast.testing.fixtures", "holdfast.testing._plugin"]
