"""Checks operations against the role and name prefix of an API key.

Routers enforce this for all interfaces. SDKs also check before sending, because a router rejects a whole batch if one
of its operations is forbidden.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from holdfast_common.protocol.errors import Forbidden
from holdfast_common.protocol.frames import Kind, Options
from holdfast_common.protocol.operations import ADMIN_KINDS, PREFIX_KINDS, ROLES
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal

_RANKS: Final = {KeyRole.READ: 0, KeyRole.LOCKS: 1, KeyRole.ADMIN: 2, KeyRole.TENANTS: 0}
"""Routers first check a key with the role ``tenants`` against their list of what it may request."""


def check_permission(key: Principal, needed: KeyRole, *names: str) -> None:
    """Raise :class:`Forbidden` unless the key has at least the role ``needed`` and may use these names.

    A name may also be a prefix that stands for all names that start with it. The empty string stands for all names.
    """
    if _RANKS[key.role] < _RANKS[needed]:
        raise wrong_role(needed, f"this API key has the role {key.role}, but the request needs {needed}")
    for name in names:
        if not name.startswith(key.prefix):
            raise Forbidden(
                f"this API key is limited to names that start with {key.prefix!r}, got {repr(name) if name else 'all'}"
            )


def wrong_role(needed: KeyRole, reason: str) -> Forbidden:
    """Return the error for a key whose role is too low, with the remedy first."""
    command = f"holdfast key create NAME --tenant ID --role {needed}"
    return Forbidden(f"use an API key with the role {needed} ('{command}'): {reason}")


def kinds_allowed(key: Principal) -> bytes:
    """Return the kinds of operations that the API key may perform on every lock, provided that they have no options."""
    return b"" if key.prefix or key.tenant == OPERATOR else _KINDS_BY_ROLE[key.role]


def check_operations(key: Principal, kinds: bytes, names: Sequence[str], options: Mapping[int, Options]) -> None:
    """Raise :class:`Forbidden` if the key may not perform one of the operations in these columns of a batch."""
    if key.role == KeyRole.ADMIN and not key.prefix and key.tenant != OPERATOR:
        return
    check_tenant(key.tenant)
    # Batches are long, and usually the kinds alone show that everything is allowed.
    all_kinds_allowed = not kinds.translate(None, kinds_allowed(key))
    for index in options if all_kinds_allowed else range(len(kinds)):
        if 0 <= index < len(kinds):
            kind, name, op_options = kinds[index], names[index], options.get(index)
            if kind == Kind.SESSIONS or (
                op_options is not None and op_options.session and kind in (Kind.END, Kind.HOLDS)
            ):
                name = ""  # A session may hold locks with any name.
            elif not name and kind not in PREFIX_KINDS:
                name = key.prefix  # The operation does not refer to a name.
            check_permission(key, _required_role(kind, op_options), name)


def check_tenant(tenant: int) -> None:
    """Raise :class:`Forbidden` for the operator tenant, which has no locks of its own."""
    if tenant == OPERATOR:
        raise Forbidden("an operator key has no locks of its own to acquire or read: use a tenant's key")


def takes_from_others(kind: int, options: Options | None) -> bool:
    """Return whether an operation breaks a lock, steals without waiting, removes marks or ends another session."""
    if kind in ADMIN_KINDS:
        return True
    if options is None:
        return False
    return (kind == Kind.END and bool(options.session)) or (kind == Kind.ACQUIRE and options.now)


def _required_role(kind: int, options: Options | None) -> KeyRole:
    # Routers reject a kind that is not in ROLES as malformed, before they check permissions.
    return KeyRole.ADMIN if takes_from_others(kind, options) else ROLES.get(kind, KeyRole.LOCKS)


_KINDS_BY_ROLE: Final = {
    role: bytes(kind for kind in Kind if _RANKS[_required_role(kind, None)] <= rank) for role, rank in _RANKS.items()
}
"""The kinds of operations that each role may perform, provided that they have no options."""
