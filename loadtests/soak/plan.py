"""The size of a soak, and the names that its processes share. This module does not need Locust."""

from __future__ import annotations

from typing import Final

SECONDS: Final = 1800
TENANTS: Final = 1000
POOLS: Final = 4
OPERATIONS: Final = 3_000_000
USERS: Final = {
    "NewNames": TENANTS - 1,
    "ShortLivedClients": 2,
    "Hot": 8,
    "Jobs": 10,
    "Permits": 4,
    "SessionLocks": 4,
    "Renewals": 5,
    "Reads": 5,
    "AgentReusedNames": 30,
    "AgentManyNames": 10,
    "AgentHot": 4,
    "HttpLocks": 10,
    "GrpcLocks": 5,
    "Noisy": 4,
}
"""The number of users of each class in ``users``."""
JOBS_LABEL: Final = "sdk jobs"
"""The label of the only users who expect to find a lock held. For any other user, a timeout is an error."""
NOISY_RATE: Final = 10
"""The operations per second that the noisy tenant is allowed."""
REPLACED_AT: Final = 0.15
"""The fraction of the run after which a node is killed. The processes have settled again before they are compared."""
HISTORY_AT: Final = 0.9
"""The fraction of the run after which the history is read. At the end, Locust deletes the tenants and their history."""
AGENT_VARIABLE: Final = "SOAK_AGENT_URL"
