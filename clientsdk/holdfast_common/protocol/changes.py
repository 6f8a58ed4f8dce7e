"""Changes to tenants, keys and the cluster as the meta group applies them, and the audit records that they produce.

The meta group validates each change, including the actor's permissions, against its current state, so a router with
stale state cannot let an invalid change through. Salts, secrets and wall-clock times are generated beforehand and
carried in the change.

If an administrative request already contains everything that the change needs, one class serves as both. The other
requests and all results are in ``administration``.

The structs are encoded by position. Log entries and snapshots store changes, their responses and the audit records, so
any change to those or to an action needs a new level. The others may gain fields with defaults at their end.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct

from .frames import decoder
from .tenants import ApiKey, Quotas

CHANGE_ID_BYTES = 16


class CreateTenant(Struct, frozen=True, tag="tenant.create", forbid_unknown_fields=True):
    id: str
    display: str
    plan: str
    weight: int
    quotas: Quotas
    key: ApiKey | None = None
    """The tenant's first API key."""


class CreateTenantInPool(CreateTenant, frozen=True, tag="tenant.create:pool", kw_only=True):
    pool: str
    """The name of the tenant's pool. :class:`CreateTenant` uses the pool for new tenants."""


class SetTenant(Struct, frozen=True, tag="tenant.set", forbid_unknown_fields=True):
    """A change to a tenant. Fields that are None, and quotas that are not listed, keep their values."""

    tenant: str
    display: str | None = None
    plan: str | None = None
    weight: int | None = None
    quotas: dict[str, int] = {}


class SuspendTenant(Struct, frozen=True, tag="tenant.suspend", forbid_unknown_fields=True):
    """A change that suspends a tenant. A :class:`Note` records the reason, if there is one."""

    tenant: str


class SuspendTenantWithReason(SuspendTenant, frozen=True, tag="tenant.suspend:reason"):
    """A suspension whose reason the tenant sees (level 11)."""

    reason: str


class ResumeTenant(Struct, frozen=True, tag="tenant.resume", forbid_unknown_fields=True):
    """Resume a suspended tenant. Returns :class:`TenantInfo`."""

    tenant: str


class DeleteTenant(Struct, frozen=True, tag="tenant.delete", forbid_unknown_fields=True):
    """Delete a suspended tenant. Returns :class:`Done`."""

    tenant: str


class CreateKey(Struct, frozen=True, tag="key.create", forbid_unknown_fields=True):
    tenant: str
    key: ApiKey


class RotateKey(Struct, frozen=True, tag="key.rotate", forbid_unknown_fields=True):
    """A change that revokes the key ``old`` and creates a new key with the same name, role and prefix."""

    old: str
    id: str
    salt: bytes
    digest: bytes


class CreateExpiringKey(CreateKey, frozen=True, tag="key.create:expiry"):
    expires_in_ms: int
    """The key's lifetime, from the time of the change."""


class RotateKeyWithExpiry(RotateKey, frozen=True, tag="key.rotate:expiry"):
    overlap_ms: int
    """The longest time for which the old key stays valid."""
    expires_in_ms: int | None = None
    """The new key's lifetime, or None for the lifetime with which the old key was created."""


class RevokeKey(Struct, frozen=True, tag="key.revoke", forbid_unknown_fields=True):
    """Revoke an API key. Returns :class:`Done`."""

    key: str


class Note(Struct, frozen=True, tag="note", forbid_unknown_fields=True):
    """An audit record of what an administrator is about to do, or has done, to a lock or session."""

    tenant: int
    """The tenant that owns the lock or session."""
    action: str
    target: str
    detail: dict[str, str] = {}
    outcome: str = ""
    """The outcome of the action, or empty if the action is still to come.

    If an outcome is given, the API key is not checked again, because it may have been revoked in the meantime.
    """
    under: dict[int, int] = {}
    """For each shard group, the client number under which the action is performed.

    A group applies a client's operation only once.
    """
    before: dict[str, str] = {}
    """The state of the lock or session just before the action."""


class SetCluster(Struct, frozen=True, tag="cluster.set", forbid_unknown_fields=True):
    """Change what the controller works towards. Fields that are None keep their values."""

    replicas: int | None = None
    """The number of replicas of each shard group: 1, 3 or 5."""
    leader_zone: str | None = None
    """The zone or region in which leaders should be. An empty string lets them be anywhere."""
    groups: int | None = None
    """The number of shard groups that share the slots."""
    pause_ms: int | None = None
    """The longest time for which a move refuses acquires in its slots."""
    end_old_claims: bool | None = None
    """Whether slots move although clients of release 0.4.0 have made claims. With ``groups``, None means False.

    Only log entries of 0.12.0 and earlier set it.
    """


class SetClusterWithPools(SetCluster, frozen=True, tag="cluster.set:pool"):
    pool: str | None = None
    """The name of the pool to which ``groups`` and ``leader_zone`` apply, or None for the default pool."""
    new_tenant_pool: str | None = None
    """The name of the pool for new tenants that name none."""


class SetClusterWithSplits(SetClusterWithPools, frozen=True, tag="cluster.set:split"):
    """A change of ``groups`` that also sets the pool's ``SlotTable.splits``, which shuts out older SDKs (level 11)."""


class CreatePool(Struct, frozen=True, tag="pool.create", forbid_unknown_fields=True):
    """A change that adds a pool. The controller then founds its groups."""

    name: str
    groups: int
    leader_zone: str = ""


class RemoveNode(Struct, frozen=True, tag="node.remove", forbid_unknown_fields=True):
    """Move all replicas off a node and then forget it, or with ``cancel``, keep a node that is still leaving.

    Returns :class:`ClusterInfo`, without waiting until the cluster has settled.
    """

    node: int
    cancel: bool = False


class CreateJoinToken(Struct, frozen=True, tag="node.token", forbid_unknown_fields=True):
    id: str
    digest: bytes
    expires_ms: int | None
    """The expiry time in Unix milliseconds, or None if the token never expires."""


class RevokeJoinToken(Struct, frozen=True, tag="node.token.revoke", forbid_unknown_fields=True):
    """Revoke a join token. Nodes that have joined with it stay. Returns :class:`Done`."""

    id: str


TenancyAction = (
    CreateTenant | SetTenant | SuspendTenant | ResumeTenant | DeleteTenant | CreateKey | RotateKey | RevokeKey | Note
)
ClusterAction = SetCluster | RemoveNode | CreateJoinToken | RevokeJoinToken
"""The changes to the layout of the cluster and to its join tokens. They require level 5 and the operator's key."""
Action = TenancyAction | ClusterAction | CreatePool
ExpiryAction = CreateExpiringKey | RotateKeyWithExpiry
"""The variants of two actions that require level 6. The audit log shows their tags up to the colon."""
PoolAction = CreatePool | CreateTenantInPool | SetClusterWithPools
"""The actions that name a pool. They require level 6."""
LayoutAction = ClusterAction | CreatePool


class Change(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    id: bytes
    """A 16-byte id that the caller chooses. A repeated change gets the original result and is not applied twice."""
    key: str
    """The id of the API key that requested the change."""
    address: str
    when_ms: int
    """The router's Unix time. It dates audit records, tenants and keys, and decides which keys have expired."""
    action: Action | ExpiryAction | PoolAction | SetClusterWithSplits | SuspendTenantWithReason
    expected: int = 0
    """The tenant version that the caller expects, or 0 to skip the check."""


class _TenancyChange(Change, frozen=True):
    """A change below level 5, where a change to the cluster must be as unreadable as it is for earlier releases."""

    action: TenancyAction


class _ChangeWithoutExpiry(Change, frozen=True):
    """A change at level 5."""

    action: TenancyAction | ClusterAction


class _ChangeWithoutSplits(Change, frozen=True):
    """A change at levels 6 to 10."""

    action: Action | ExpiryAction | PoolAction


class Changed(Struct, array_like=True, frozen=True):
    """The result of a CHANGE operation. If ``code`` is not 0, it is an error code and nothing was changed."""

    version: int
    """The version of the first meta record that includes the change."""
    tenant: int
    code: int = 0
    message: str = ""
    key: str = ""
    """The id of the created API key or join token.

    After a retry, the router uses this id to find out whether the secret that it generated is the one that was stored.
    """
    under: dict[int, int] = {}
    """The client numbers from the first :class:`Note` with this id. A retry reuses them, so the action runs only
    once."""


class AuditRecord(Struct, array_like=True, frozen=True):
    seq: int
    """The sequence number, starting at 1 and without gaps. A tenant sees a separate numbering of its own records."""
    when_ms: int
    actor_tenant: int
    actor: str
    """The id of the tenant that made the change."""
    key: str
    key_name: str
    address: str
    action: str
    tenant: int
    """The number of the tenant that the record is about."""
    target: str
    before: dict[str, str | int]
    after: dict[str, str | int]


BY_KEY_NAME: Final = "name:"
"""The start of an audit filter that selects keys by name. It keeps a key's name from posing as another key's id."""


class AuditFilter(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The filter of an AUDIT read. Fields that are empty or 0 are ignored. A tenant only ever sees its own records."""

    tenant: str = ""
    """Select the records that are about the tenant with this id, or that were made with its keys.

    The tenant may have been deleted.
    """
    number: int | None = None
    """The number of the tenant that currently has this id."""
    action: str = ""
    """An action such as ``key.revoke``, or only its part before the dot."""
    target: str = ""
    """A lock name, session id, tenant id, key id or key name."""
    key: str = ""
    """The id of the key that was used, or ``BY_KEY_NAME`` followed by its name."""
    since_ms: int = 0
    """The earliest time to include, in Unix milliseconds."""
    until_ms: int = 0
    """The end of the time range (exclusive), in Unix milliseconds."""


class AuditPage(Struct, array_like=True, frozen=True):
    """The result of an AUDIT read, newest first.

    The next page continues below the sequence number ``cursor``, which is 0 on the last page. Earlier pages may be
    short or even empty.
    """

    records: list[AuditRecord]
    cursor: int


decode_change = decoder(Change)
decode_change_without_splits = decoder(_ChangeWithoutSplits)
decode_change_without_expiry = decoder(_ChangeWithoutExpiry)
decode_tenancy_change = decoder(_TenancyChange)
decode_audit_filter = decoder(AuditFilter)


def audit_record_json(record: AuditRecord) -> dict[str, Any]:
    """Return an audit record in its public JSON format."""
    return {
        "seq": record.seq,
        "when_ms": record.when_ms,
        "actor": {"tenant": record.actor, "key": record.key, "key_name": record.key_name},
        "address": record.address,
        "action": record.action,
        "target": record.target,
        "before": record.before,
        "after": record.after,
    }
