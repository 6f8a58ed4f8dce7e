"""Keeps the clients of a test away from real clusters (``docs/guide/test-kit.md``).

The test kit decides which clusters are allowed. The rule is enforced here because a test's child processes do not
import the kit. They read the rule from an environment variable.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec

from holdfast._transport.url import Address
from holdfast.core.tracebacks import hides_locals
from holdfast.errors import Forbidden, InvalidArgument
from holdfast_common.protocol.redact import redacted_repr
from holdfast_common.protocol.text.addresses import join_address

VARIABLE: Final = "HOLDFAST_TEST_CONFINEMENT"
NOWHERE: Final = Address((("simulation.invalid", 8420),), tls=False)
"""The placeholder address that a client gets when its test has no cluster. It is never resolved or connected to."""
NO_KEY: Final = "hf_simulation"


class Confinement(msgspec.Struct, frozen=True):
    """The clusters that a test may use, and the address to which clients of any other cluster are redirected."""

    address: Address = NOWHERE
    api_key: str = NO_KEY
    authority: str = ""
    """The path of the CA certificate for ``address``, or an empty string if it does not use TLS."""
    routers: frozenset[tuple[str, int]] = frozenset()
    """The routers of the test's own clusters."""
    keys: frozenset[str] = frozenset()
    """The API keys of the test's own clusters. No real cluster accepts them."""
    real: frozenset[tuple[str, int]] = frozenset()
    """The routers and agents that are known to belong to real clusters."""
    since: float = 0.0
    """The Unix time at which the tests began."""

    def __repr__(self) -> str:
        return redacted_repr(self, "api_key", "keys")

    def admits(self, address: Address, api_key: str) -> bool:
        """Return whether every router and agent in ``address`` belongs to the test."""
        return all(endpoint in self.routers or self._is_relay(endpoint, api_key) for endpoint in address.endpoints)

    def _is_relay(self, endpoint: tuple[str, int], api_key: str) -> bool:
        """Return whether the endpoint could be a proxy or an agent that the test has put in front of its cluster."""
        host, port = endpoint
        if api_key not in self.keys or endpoint in self.real:
            return False
        try:
            if not port:
                return Path(host).stat().st_mtime >= self.since
            return host == "localhost" or ip_address(host).is_loopback
        except (OSError, ValueError):
            return False

    def including(self, routers: frozenset[tuple[str, int]], keys: frozenset[str]) -> Confinement:
        """Return a copy that also admits the given routers and API keys."""
        return msgspec.structs.replace(self, routers=self.routers | routers, keys=self.keys | keys)

    def export(self) -> None:
        """Confine the child processes that are started from now on."""
        os.environ[VARIABLE] = msgspec.json.encode(self).decode()


def from_environment() -> Confinement | None:
    """Return the confinement that a test has passed to this process."""
    text = os.environ.get(VARIABLE)
    try:
        return msgspec.json.decode(text, type=Confinement) if text else None
    except msgspec.DecodeError as error:
        raise InvalidArgument(f"{VARIABLE} must be unset, or set by the test kit, got another value: {error}") from None


source: Callable[[], Confinement | None] = from_environment
"""The function that returns the confinement of the calling thread. The test kit replaces it in its own process."""
# The clusters that tests have started. Both tables are lock-free.
_routers: set[tuple[str, int]] = set()
_keys: set[str] = set()


def current() -> Confinement | None:
    """Return the confinement of the calling thread, or None outside of tests."""
    rule = source()
    return None if rule is None else rule.including(frozenset(_routers), frozenset(_keys))


def admit(router: tuple[str, int], *keys: str) -> None:
    """Let tests and their child processes use a cluster that a test has started. Do nothing outside of tests."""
    if source() is not None:
        _routers.add(router)
        _keys.update(keys)
        with contextlib.suppress(InvalidArgument):
            if (exported := from_environment()) is not None:
                exported.including(frozenset({router}), frozenset(keys)).export()


@hides_locals
def check(address: Address, api_key: str) -> None:
    """Raise :class:`Forbidden` if the caller belongs to a test that must not use this address."""
    if address == NOWHERE:
        raise Forbidden(
            "the test kit has no cluster for this client: use it within a test that has the fixture holdfast_tenant, "
            "or in the process of a test that has holdfast_sim or holdfast_sync_sim"
        )
    rule = current()
    if rule is not None and not rule.admits(address, api_key):
        where = ", ".join(join_address(host, port) if port else host for host, port in address.endpoints)
        raise Forbidden(
            f"the test kit keeps tests, their threads and their child processes away from {where}, which is not a "
            "cluster of the tests: use the cluster of the fixture holdfast_tenant"
        )


def held_elsewhere_error() -> Forbidden:
    """Return the error for a new request of a lock or session that the test kit has left in its own cluster."""
    return Forbidden(
        "the test kit cannot redirect this lock or session, because it is held in another cluster: create a new one "
        "for this test"
    )
