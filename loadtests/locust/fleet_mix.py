"""The load of the fleet scenario. Published results depend on every value here. This module does not need Locust."""

from __future__ import annotations

from typing import Final

MIX: Final = {"poll": 70.0, "reused": 22.0, "new": 5.0, "contended": 2.5, "polled": 0.5}
"""The percentage of each kind of step. A poll reads a polled name, and each other step locks a name of its kind."""
NAMES: Final = {"reused": 2, "contended": 2, "polled": 4}
"""The number of names of each kind. Reused names belong to one user, and the others to all users of a tenant."""
HOLD_S: Final = {"reused": 0.002, "new": 0.002, "contended": 0.01, "polled": 0.05}
AGENTS: Final = 2
TENANTS: Final = 4
USERS: Final = 80
NOISY_QUOTA: Final = 0.1
"""The rate limit of one tenant, as a fraction of the steps that its users want. Its new names alone need that much."""
AGENTS_VARIABLE: Final = "LOADTESTS_AGENTS"
"""The environment variable with the agents' URLs, separated by spaces. Without it, the users also bypass the cache."""
