"""What API keys may do. ``tests/router/sdk/test_request_checker.py`` has every kind of operation."""

from __future__ import annotations

import pytest

from holdfast.protocol.errors import Forbidden
from holdfast.protocol.frames import Kind, Options
from holdfast.protocol.permissions import check_permission
from holdfast.protocol.tenants import KeyRole, Principal

from ..sdk.world import World


@pytest.mark.parametrize(
    ("role", "needed"),
    [(KeyRole.READ, KeyRole.LOCKS), (KeyRole.READ, KeyRole.ADMIN), (KeyRole.LOCKS, KeyRole.ADMIN)],
)
def test_a_role_may_do_what_lower_ones_may(role: KeyRole, needed: KeyRole) -> None:
    check_permission(Principal(1, "key", needed), role)
    with pytest.raises(Forbidden, match=f"has the role {role}, but this needs {needed}"):
        check_permission(Principal(1, "key", role), needed)


def test_a_prefix_is_asked_of_every_name() -> None:
    key = Principal(1, "key", KeyRole.ADMIN, "orders/")
    check_permission(key, KeyRole.READ)
    check_permission(key, KeyRole.READ, "orders/", "orders/1")
    with pytest.raises(Forbidden, match="begin with 'orders/', not for 'order'"):
        check_permission(key, KeyRole.READ, "orders/1", "order")
    with pytest.raises(Forbidden, match="not for all"):
        check_permission(key, KeyRole.READ, "")


@pytest.mark.parametrize(
    ("role", "prefix", "kind", "options"),
    [
        ("read", "", Kind.ACQUIRE, None),
        ("locks", "", Kind.ACQUIRE, Options(now=True)),
        ("locks", "", Kind.FORCE, None),
        ("admin", "orders/", Kind.ACQUIRE, None),
    ],
)
def test_the_sdk_refuses_before_it_sends(role: str, prefix: str, kind: Kind, options: Options | None) -> None:
    core = World().peer().core
    core.start(1, role=role, prefix=prefix)
    with pytest.raises(Forbidden):
        core.check_permission(kind, "name", options)
    if kind == Kind.ACQUIRE:
        with pytest.raises(Forbidden):
            core.check_acquire("name", options)
    core.start(1, role="admin")
    core.check_permission(kind, "name", options)
    core.check_acquire("name", options)


def test_a_role_of_a_newer_release_is_left_to_the_router() -> None:
    core = World().peer().core
    core.start(1, role="curator")
    core.check_permission(Kind.FORCE, "name", None)
    core.check_acquire("name", None)
