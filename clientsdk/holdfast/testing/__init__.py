"""A kit for the tests of programs that use Holdfast (``docs/guide/test-kit.md``).

``pytest_plugins = ["holdfast.testing"]`` in a ``conftest.py`` brings the fixtures. The classes need no pytest.

PYTEST_DONT_REWRITE: without this word pytest warns if a ``conftest.py`` also imports this module.
"""

from __future__ import annotations

from .simulation import Simulation, SyncSimulation
from .tenants import Tenant, fresh_tenant, local_cluster
from .world import Stalled

__all__ = ["Simulation", "SyncSimulation", "Stalled", "Tenant", "local_cluster", "fresh_tenant"]

pytest_plugins = ["holdfast.testing.fixtures", "holdfast.testing._plugin"]
