"""Tenants, their quotas and their API keys, as the meta group stores them and sends them to every router.

Log entries or snapshots store the ``array_like`` structs by position. Any change to their fields needs a new level.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

OPERATOR: Final = 0
"""The number of the operator's tenant. Its keys manage all tenants and can read everything, but cannot acquire
locks."""
DEFAULT_POOL: Final = 0
"""The number of the pool with which a cluster is formed."""
DEFAULT_POOL_NAME: Final = "default"


# The values are stored. Never change one. A new member needs a new level.
class TenantState(enum.StrEnum):
    ACTIVE = "active"
    SUSPENDED = "suspended"
    """The tenant's requests are rejected and its connections are closed. Its locks expire with their leases."""


# The values are stored. Never change one. A new member needs a new level.
class KeyRole(enum.StrEnum):
    """The role of an API key. Each of the first three roles includes the permissions of those before it."""

    READ = "read"
    """May read locks and sessions."""
    LOCKS = "locks"
    """May also acquire and release locks, and open sessions."""
    ADMIN = "admin"
    """May also break locks, end other clients' sessions and manage keys. The operator's admin keys manage all
    tenants."""
    TENANTS = "tenants"
    """May manage the other tenants and their keys, and read their usage. Only the operator's keys can have it."""


class Quotas(Struct, array_like=True, frozen=True):
    """The limits of a tenant. ``held``, ``sessions`` and ``waiters`` are strict totals over all groups."""

    rate: int
    """The operations per second, over all routers."""
    burst: int
    """The operations that may be sent at once after an idle period."""
    in_flight: int
    """The operations in flight to each group, over all routers."""
    held: int
    sessions: int
    waiters: int
    waiters_per_lock: int
    ttl_ms: int
    metadata_bytes: int


RENEWALS_PER_OPERATION: Final = 10
"""The number of due renewals that count as one operation against the quota ``rate``."""


def renewal_advice(renewal_rate: float, rate: int) -> str:
    """Return advice for a tenant whose due renewals use more than half of its ``rate``, or else an empty string."""
    if 2 * renewal_rate <= rate or not rate:
        return ""
    return f"renewals use {100 * renewal_rate / rate:.0f} % of the rate, so hold locks in sessions or use a longer TTL"


class Plan(Struct, frozen=True):
    weight: int
    """The tenant's share of a busy group relative to other tenants, from 1 to 1,000."""
    quotas: Quotas


PLANS: Final[dict[str, Plan]] = {
    "free": Plan(
        1,
        Quotas(
            rate=100,
            burst=200,
            in_flight=64,
            held=1_000,
            sessions=100,
            waiters=1_000,
            waiters_per_lock=100,
            ttl_ms=3_600_000,
            metadata_bytes=256,
        ),
    ),
    "standard": Plan(
        10,
        Quotas(
            rate=2_000,
            burst=4_000,
            in_flight=1_024,
            held=100_000,
            sessions=10_000,
            waiters=20_000,
            waiters_per_lock=1_000,
            ttl_ms=24 * 3_600_000,
            metadata_bytes=1_024,
        ),
    ),
    "unlimited": Plan(
        100,
        Quotas(
            rate=1_000_000,
            burst=2_000_000,
            in_flight=1_000_000,
            held=10_000_000,
            sessions=2_000_000,
            waiters=2_000_000,
            waiters_per_lock=10_000,
            ttl_ms=24 * 3_600_000,
            metadata_bytes=1_024,
        ),
    ),
}
"""The default weight and quotas of each plan. Each can be overridden for a tenant."""
DEFAULT_PLAN: Final = "standard"


class ApiKey(Struct, array_like=True, frozen=True):
    """The stored form of an API key. The secret itself is not stored."""

    id: str
    """The public id: the middle part of ``hf_ID_SECRET``."""
    name: str
    role: str
    prefix: str
    """The prefix of the lock names that the key may use, or empty for all names."""
    salt: bytes
    digest: bytes
    """The BLAKE2b-256 hash of salt and secret. A fast hash is safe, because secrets have 256 random bits."""
    created_ms: int
    """The creation time in Unix milliseconds."""


class Tenant(Struct, array_like=True, frozen=True):
    number: int
    """The number that identifies the tenant in the state machine's rows. The operator has number 0."""
    id: str
    """The id that users write: 1 to 63 characters from a-z, 0-9 and the hyphen."""
    display: str
    state: str
    plan: str
    weight: int
    quotas: Quotas
    keys: tuple[ApiKey, ...]
    created_ms: int
    changed_ms: int
    version: int
    """The number of changes made to the tenant. At level 1, it is instead the meta record's version at the last
    change."""
    pool: int = DEFAULT_POOL
    """The number of the pool whose groups have the tenant's locks. It never changes."""
    suspension_reason: str = ""
    """The reason that a suspended tenant's errors give (level 11 and later). Earlier reasons are only audited."""


class Principal(Struct, frozen=True):
    """An authenticated caller: its tenant, and the id and permissions of its key."""

    tenant: int
    key: str
    role: KeyRole
    prefix: str = ""
    origin: str = ""
    """The id of the key from which this key descends through overlapping rotations, if there is one."""
    pool: int = DEFAULT_POOL
    """The number of the tenant's pool."""

    @property
    def request_scope(self) -> str:
        """The namespace of the caller's request ids. A retry is recognized although its key was rotated meanwhile."""
        return self.origin or self.key
