"""What an API key may do, by its role and its name prefix.

Routers check it for all interfaces. SDKs check it before they send, because a router refuses a batch as a whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from .errors import Forbidden
from .frames import Kind, Options
from .tenants import OPERATOR, KeyRole, Principal

_RANKS: Final = {KeyRole.READ: 0, KeyRole.LOCKS: 1, KeyRole.ADMIN: 2}
_LOOKS: Final = bytes([Kind.GET, Kind.CHECK, Kind.LIST, Kind.SESSIONS, Kind.WAITERS, Kind.HISTORY, Kind.CONTENDED])
_BY_PREFIX: Final = bytes([Kind.LIST, Kind.CLAIM, Kind.CONTENDED])


def check_permission(key: Principal, needed: KeyRole, *names: str) -> None:
    """Raises :class:`Forbidden` unless the key has this role, or a higher one, and may use these names.

    A prefix stands for all names that begin with it, and so the empty text for all names.
    """
    if _RANKS[key.role] < _RANKS[needed]:
        raise Forbidden(f"this API key has the role {key.role}, but this needs {needed}")
    for name in names:
        if not name.startswith(key.prefix):
            raise Forbidden(
                f"this API key is for names that begin with {key.prefix!r}, not for {repr(name) if name else 'all'}"
            )


def kinds_allowed(key: Principal) -> bytes:
    """Kinds of operations that the key may do with every name, as long as they carry no options."""
    return b"" if key.prefix or key.tenant == OPERATOR else _ALLOWED[key.role]


def check_operations(key: Principal, kinds: bytes, names: Sequence[str], options: Mapping[int, Options]) -> None:
    """Raises :class:`Forbidden` when the key may not do one of these operations, which are columns of a batch."""
    if key.role == KeyRole.ADMIN and not key.prefix and key.tenant != OPERATOR:
        return
    check_tenant(key.tenant)
    # Batches are long, and mostly the kinds alone say that all is well.
    settled = not kinds.translate(None, kinds_allowed(key))
    for at in options if settled else range(len(kinds)):
        if 0 <= at < len(kinds):
            kind, name, more = kinds[at], names[at], options.get(at)
            if kind == Kind.SESSIONS or (more is not None and more.session and kind in (Kind.END, Kind.HOLDS)):
                name = ""  # A session may hold any names.
            elif not name and kind not in _BY_PREFIX:
                name = key.prefix  # It is about no name.
            check_permission(key, _needed(kind, more), name)


def check_tenant(tenant: int) -> None:
    """Raises :class:`Forbidden` for the operator, where it is about locks of one's own."""
    if tenant == OPERATOR:
        raise Forbidden("the operator's keys take and show no locks of their own: use a tenant's key")


def takes_from_others(kind: int, options: Options | None) -> bool:
    """Whether it breaks a lock, takes one without waiting for its holder, removes marks or ends another's session."""
    if kind in (Kind.FORCE, Kind.UNMARK):
        return True
    if options is None:
        return False
    return (kind == Kind.END and bool(options.session)) or (kind == Kind.ACQUIRE and options.now)


def _needed(kind: int, options: Options | None) -> KeyRole:
    if kind in _LOOKS:
        return KeyRole.READ
    return KeyRole.ADMIN if takes_from_others(kind, options) else KeyRole.LOCKS


_ALLOWED: Final = {
    role: bytes(kind for kind in Kind if _RANKS[_needed(kind, None)] <= rank) for role, rank in _RANKS.items()
}
"""Kinds of operations that a role may do, as long as they carry no options."""
