"""A kit for testing programs that use Holdfast (``docs/guide/test-kit.md``).

Add ``pytest_plugins = ["holdfast.testing"]`` to a ``conftest.py`` to get the fixtures. The classes work without pytest.

PYTEST_DONT_REWRITE: without this marker, pytest warns if a ``conftest.py`` also imports this module.
"""

from __future__ import annotations

from .simulation import Simulation, SyncSimulation
from .tenants import Tenant, fresh_tenant, local_cluster
from .world import Stalled

__all__ = ["Simulation", "SyncSimulation", "Stalled", "Tenant", "local_cluster", "fresh_tenant"]

pytest_plugins = ["holdfast.testing.fixtures", "holdfast.testing._plugin"]
