"""Decides which cluster each client in this process connects to while tests run.

A simulation or a tenant is a *scope*. When a scope starts or ends, each client whose destination changes is restarted.
The locks that it holds in its own cluster stay held (``_parking``).
While the process is *sealed*, a client outside any scope reaches no cluster at all. The pytest plugin seals it.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Final

import msgspec

from holdfast._transport import confinement
from holdfast._transport.confinement import NO_KEY, NOWHERE, Confinement
from holdfast._transport.discovery import clusters_here
from holdfast._transport.origins import (
    ConnectionSettings,
    Origin,
    all_origins,
    confine,
    confined_settings,
    with_service_id,
)
from holdfast._transport.url import KEY, parse_url
from holdfast.errors import InvalidArgument

from ._restart import Restarter, TransportFactory, real_transport_factory
from .environment import temporary_variables

UNREACHABLE_INTERFACES: Final = {
    "HOLDFAST_HTTP_URL": "http://simulation.invalid",
    "HOLDFAST_GRPC": "simulation.invalid:8422",
    "HOLDFAST_RESP_URL": "redis://simulation.invalid:8423/0",
}
"""Unresolvable addresses for the variables that HTTP, gRPC and Redis clients read."""


@dataclass(frozen=True, eq=False)
class Scope:
    rule: Confinement
    """The confinement rule, which contains the address and API key that the scope's clients use."""
    simulated_transports: TransportFactory | None = None
    """The factory of simulated transports, or None for a tenant of a real cluster."""


@dataclass(eq=False)
class _Placement:
    """The kit's state of one client."""

    restarter: Restarter
    scopes_at_creation: tuple[Scope, ...] = ()
    own_scope: Scope | None = None
    """The simulation or tenant for which the client was created. Such a client is closed while no scope is active."""
    redirect_scope: Scope | None = None
    """The scope that the client currently uses, or None while it uses its own address."""
    was_closed: bool = False
    """Whether the program had closed the client before the kit moved it."""


_NO_CLUSTER_SCOPE: Final = Scope(Confinement())
_CLOSED_CLIENT_SCOPE: Final = Scope(Confinement())


class Isolation:
    """The implementation of :class:`holdfast._transport.origins.Kit`. There is one instance per process."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._scopes: dict[Scope, str | None] = {}
        """The open scopes, oldest first, each with the API key of the environment that it replaced."""
        self._is_sealed = False
        self._is_in_test = False
        self._confinement_rule: Confinement | None = None
        self._exported_variables = ExitStack()
        self._started_at = time.time() - 1  # the times of files are coarse
        self._real_endpoints: frozenset[tuple[str, int]] = frozenset()
        self._real_interfaces = {name: os.environ.get(name) for name in UNREACHABLE_INTERFACES}
        self._test_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        """The threads that were started while a confinement rule applied, and their descendants. They never reach a
        real cluster."""

    # Entering and leaving scopes.

    @contextmanager
    def enter_scope(self, scope: Scope, environment: Mapping[str, str]) -> Iterator[None]:
        """Redirect the clients of this process and of its children to ``scope``."""
        with ExitStack() as undo:
            undo.callback(self._redirect_clients)
            with self._updating_rule():
                self._scopes[scope] = os.environ.get(KEY)
                undo.callback(self._leave_scope, scope, restore := ExitStack())
                restore.enter_context(temporary_variables(environment))
            self._redirect_clients()
            yield

    def _leave_scope(self, scope: Scope, restore: ExitStack) -> None:
        with self._updating_rule(), restore:
            del self._scopes[scope]

    @property
    def seal(self) -> tuple[bool, bool]:
        """The arguments of the latest :meth:`set_seal`."""
        return self._is_sealed, self._is_in_test

    def set_seal(self, is_sealed: bool, is_in_test: bool) -> None:
        """Seal or unseal the process, that is, cut it off from real clusters.

        Child processes are confined only if started during a test, because other children may be pytest workers.
        """
        if (is_sealed, is_in_test) != self.seal:
            with self._updating_rule():
                self._is_sealed, self._is_in_test = is_sealed, is_in_test
            self._redirect_clients()

    @contextmanager
    def _updating_rule(self) -> Iterator[None]:
        """Recompute the confinement rule and the environment variables after the block has made its changes."""
        with self._mutex:
            self._install_hooks()
            self._exported_variables.close()
            if not self._scopes:
                self._real_endpoints = _find_real_endpoints()
            try:
                yield
            finally:
                self._set_rule()

    def _set_rule(self) -> None:
        """Compute which clusters and API keys clients may use now, and export that to the child processes of a test."""
        scope = self._current_scope()
        if scope is None:
            self._confinement_rule = None
            return
        keys = frozenset(each.rule.api_key for each in self._scopes if each.simulated_transports is None)
        self._confinement_rule = msgspec.structs.replace(
            scope.rule, keys=keys, real=self._real_endpoints, since=self._started_at
        )
        if self._scopes or self._is_in_test:
            values = {confinement.VARIABLE: ""}
            if not self._scopes:
                values |= {
                    name: UNREACHABLE_INTERFACES[name]
                    for name in UNREACHABLE_INTERFACES
                    if self._points_to_real_cluster(name)
                }
            rule = confinement.current()
            assert rule is not None
            self._exported_variables.enter_context(temporary_variables(values))
            rule.export()

    def _points_to_real_cluster(self, name: str) -> bool:
        return os.environ.get(name) == self._real_interfaces[name]

    def _current_scope(self) -> Scope | None:
        """Return the latest simulation, else the latest test tenant, else the scope that blocks clusters, if active."""
        scopes = list(self._scopes)
        candidates = [scope for scope in scopes if scope.simulated_transports is not None] or scopes
        if candidates:
            return candidates[-1]
        return _NO_CLUSTER_SCOPE if self._is_sealed else None

    def _install_hooks(self) -> None:
        """Register the test kit with the SDK, and patch ``Thread.start`` to track threads that tests start."""
        if Origin.kit is self:
            return
        Origin.kit, confinement.source = self, self._rule_of_thread
        start = threading.Thread.start

        @wraps(start)
        def start_and_remember(thread: threading.Thread) -> None:
            if self._confinement_rule is not None or threading.current_thread() in self._test_threads:
                self._test_threads.add(thread)
            start(thread)

        threading.Thread.start = start_and_remember  # type: ignore[method-assign, assignment]
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._after_fork)

    def _after_fork(self) -> None:
        self._mutex = threading.RLock()  # a thread that the child does not have may hold the old one

    def _rule_of_thread(self) -> Confinement | None:
        """Return the limits on where this thread may connect. Threads left over from a test reach no real cluster."""
        rule = self._confinement_rule
        if rule is None and threading.current_thread() in self._test_threads:
            return _NO_CLUSTER_SCOPE.rule
        return rule or confinement.from_environment()

    # New clients.

    def settings_for(self, resolve: Callable[[], ConnectionSettings], timeout_s: float) -> ConnectionSettings:
        """Return the address and key that a new client uses outside of any scope."""
        scope, unreachable_settings = self._current_scope(), (NOWHERE, NO_KEY, timeout_s, None)
        if scope is _NO_CLUSTER_SCOPE:
            try:
                return resolve()
            except InvalidArgument:
                return unreachable_settings  # a machine that only runs tests needs no settings
        if scope is not None and scope.simulated_transports is not None:
            return unreachable_settings
        return confine(resolve(), confinement.current())

    def adopt(self, origin: Origin) -> None:
        """Start tracking a new client, and point it at the simulation or test tenant that it should use."""
        with self._mutex:
            own_scopes = [scope for scope in self._scopes if scope.rule.api_key == origin.settings[1]]
            origin.placement = _Placement(
                Restarter(origin), tuple(self._scopes), own_scopes[-1] if own_scopes else None
            )
            self._redirect_client(origin)

    # Destinations.

    def _redirect_clients(self) -> None:
        """Point every client of this process at the simulation, test tenant or cluster that it should use now."""
        for origin in all_origins():
            with self._mutex:
                self._redirect_client(origin)

    def _redirect_client(self, origin: Origin) -> None:
        """Restart or close a client if the simulation, test tenant or cluster that it should use has changed.

        Connections that hold locks in its own cluster are set aside (parked) and keep renewing them.
        """
        placement: _Placement = origin.placement or _Placement(Restarter(origin))
        origin.placement, restarter = placement, placement.restarter
        if placement.redirect_scope is None:
            placement.was_closed = restarter.is_closed
        destination = self._choose_scope(origin, placement)
        if destination is placement.redirect_scope:
            return
        if placement.redirect_scope is None and placement.own_scope is None:
            restarter.park()
        placement.redirect_scope, origin.is_deferred = destination, destination is _NO_CLUSTER_SCOPE
        origin.current_settings = _settings_in(destination, origin)
        if destination is None:
            has_test_threads = any(thread in self._test_threads for thread in threading.enumerate())
            restarter.restart(None, checks_threads=has_test_threads and origin.settings[0] != NOWHERE)
        elif destination is _CLOSED_CLIENT_SCOPE:
            restarter.close()
        elif destination.simulated_transports is not None:
            restarter.restart(destination.simulated_transports)
        else:
            restarter.restart(
                real_transport_factory(origin.current_settings),
                is_sealed=destination is _NO_CLUSTER_SCOPE,
                connects=destination is not _NO_CLUSTER_SCOPE,
            )

    def _choose_scope(self, origin: Origin, placement: _Placement) -> Scope | None:
        """Return the simulation, test tenant or blocking scope for a client, or None if it keeps its own address."""
        scope, own_scope = self._current_scope(), placement.own_scope
        if own_scope is not None and own_scope in self._scopes:
            return own_scope if own_scope.simulated_transports is not None else None
        if scope is not None and scope is not _NO_CLUSTER_SCOPE:
            return None if self._keeps_own_address(origin, placement, scope) else scope
        if own_scope is not None or (placement.was_closed and placement.redirect_scope is not None):
            return _CLOSED_CLIENT_SCOPE
        rule = confinement.current() if scope is _NO_CLUSTER_SCOPE else None
        return _NO_CLUSTER_SCOPE if rule is not None and not rule.admits(*origin.settings[:2]) else None

    def _keeps_own_address(self, origin: Origin, placement: _Placement, scope: Scope) -> bool:
        """Return whether a test deliberately gave the client its own address and key, instead of the tenant of
        ``scope``."""
        if scope.simulated_transports is not None or placement.own_scope is not None or placement.was_closed:
            return False
        address, api_key, _, _ = origin.settings
        return scope in placement.scopes_at_creation or (
            address == scope.rule.address and api_key != self._scopes[scope]
        )


def _settings_in(scope: Scope | None, origin: Origin) -> ConnectionSettings:
    """Return the settings of a client in ``scope``. A simulation has no handshake from which to learn its id."""
    if scope is None:
        return origin.settings
    digest = b"" if scope.simulated_transports is None else b"simulation"
    return with_service_id(confined_settings(scope.rule, origin.settings[2]), digest)


def _find_real_endpoints() -> frozenset[tuple[str, int]]:
    """Return the routers and agents of ``HOLDFAST_URL`` and of ``holdfast up``."""
    urls = [os.environ.get("HOLDFAST_URL", "")]
    with contextlib.suppress(OSError, RuntimeError):
        urls += [local.url for local in clusters_here()]
    endpoints: set[tuple[str, int]] = set()
    for url in urls:
        with contextlib.suppress(InvalidArgument):
            endpoints.update(parse_url(url).endpoints)
    return frozenset(endpoints)


isolation: Final = Isolation()
