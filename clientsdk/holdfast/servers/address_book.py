"""The node addresses that a node or router knows, and the order in which it tries them.

An address has two sources. A node reports its own, with a version that only that node raises, and servers pass the
report on. The meta group also logs each address, which is the only source for a node of an earlier release. The two
cannot be ordered, so both are kept, and both are tried while they differ.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec

from holdfast.protocol.errors import WrongCluster
from holdfast.protocol.frames import decoder
from holdfast.protocol.layout import Layout
from holdfast.protocol.messages import Welcome

VERSION_MAX: Final = 1 << 62
Version = Annotated[int, msgspec.Meta(ge=0, le=VERSION_MAX)]


class Reported(msgspec.Struct, frozen=True):
    """The address that a node has reported for itself. A higher version replaces a lower one."""

    address: str
    version: Version


class Addresses(msgspec.Struct, frozen=True):
    """The addresses that a server knows, by node, and the newest layout that it knows. This is the body of MEMBERS."""

    reported: dict[int, Reported] = {}
    logged: dict[int, str] = {}
    """The addresses in the meta group's record."""
    logged_version: Version = 0
    """The version of that record, or 0 for the addresses in the formation."""
    layout: Layout | None = None
    """None stands for the genesis, which the formation describes."""


decode_addresses = decoder(Addresses)


class AddressBook:
    """The newest known address of each node, and the newest known layout.

    ``on_change`` is called when an address, a report or the layout has changed. It receives the nodes for which
    :meth:`address_of` now returns another address, which may be none. A node that has been removed is not among them;
    it is merely missing from :attr:`current`.
    """

    def __init__(self, on_change: Callable[[list[int]], None]) -> None:
        self._on_change = on_change
        self.layout: Layout | None = None
        """The newest known layout, or None if only the genesis is known."""
        self._reported: dict[int, Reported] = {}
        self._logged: dict[int, str] = {}
        self._logged_version = -1
        self._unreported: dict[int, str] = {}
        """The addresses of the nodes that were last seen running an earlier release. Their reports are out of date."""
        self._current: dict[int, str] = {}
        self._first: dict[int, str] = {}
        self._previous: dict[int, str] = {}
        self._attempts: dict[int, int] = {}
        self._displaced: set[int] = set()
        """The nodes at whose address another server has responded."""

    @property
    def addresses(self) -> Addresses:
        return Addresses(dict(self._reported), dict(self._logged), max(self._logged_version, 0), self.layout)

    @property
    def current(self) -> dict[int, str]:
        """The most likely address of each node."""
        return dict(self._current)

    def address_of(self, node: int) -> str:
        return self._current[node]

    def follow(self, logged: Mapping[int, str], version: int) -> None:
        """Adopt the nodes of a meta record and forget all others, unless those of a later record are known."""
        self.merge(Addresses({}, dict(logged), version))

    def merge(self, news: Addresses) -> None:
        """Adopt every part of ``news`` that is newer than what is known."""
        is_changed = False
        if news.layout is not None and news.layout.version > (self.layout.version if self.layout else 0):
            self.layout, is_changed = news.layout, True
        if news.logged and news.logged_version > self._logged_version:
            self._logged_version = news.logged_version
            for node in self._logged.keys() - news.logged.keys():
                self._forget(node)
                is_changed = True
            for node, address in news.logged.items():
                if address != self._logged.get(node):
                    self._logged[node], is_changed = address, True
                    if node in self._unreported:
                        self._unreported[node] = address
        for node, report in news.reported.items():
            if node in self._logged and self._is_newer(node, report):
                self._reported[node], is_changed = report, True
                self._unreported.pop(node, None)
        if is_changed:
            self._update()

    def _forget(self, node: int) -> None:
        for known in (self._logged, self._reported, self._unreported, self._current, self._first, self._previous):
            known.pop(node, None)
        self._start_over(node)

    def merge_from(self, sender: int, news: Addresses) -> None:
        """Merge the addresses from a node whose identity the caller cannot check.

        The sender may be running on a disk that has been replaced. The other nodes reject it and never pass on its
        report of its own address, so that report gets version 0, which any other supersedes.
        """
        reported = dict(news.reported)
        if sender in reported:
            reported[sender] = Reported(reported[sender].address, 0)
        self.merge(msgspec.structs.replace(news, reported=reported))

    def _is_newer(self, node: int, report: Reported) -> bool:
        known = self._reported.get(node)
        return known is None or report.version > known.version or known.version == 0

    def met_earlier_release(self, node: int, address: str | None = None) -> None:
        """Record that ``node`` does not report its address. ``address`` is where it was reached, if it was dialled."""
        if node in self._logged:
            self._unreported[node] = address or self._logged[node]
            if self._unreported[node] != self._current[node]:
                self._update()

    def _update(self) -> None:
        moved = []
        for node, logged in self._logged.items():
            report = self._reported.get(node)
            address = self._unreported.get(node) or (logged if report is None else report.address)
            if address != self._current.get(node):
                self._first.setdefault(node, address)
                self._previous[node] = self._current.get(node, address)
                self._current[node] = address
                self._start_over(node)
                moved.append(node)
        self._on_change(moved)

    def _start_over(self, node: int) -> None:
        self._attempts.pop(node, None)
        self._displaced.discard(node)

    def next_attempt(self, node: int, connected: list[int]) -> str:
        """Return the address for the next attempt to reach ``node``, avoiding those of the ``connected`` nodes.

        If another server has the node's address, the nodes may have swapped addresses, so every known one is tried.
        """
        taken = {self._current[other] for other in connected if other != node and other in self._current}
        choices = [self._current[node], self._logged[node]]
        if node in self._displaced or choices[0] in taken:
            for known in (self._previous, self._current, self._logged, self._first):
                choices += known.values()
        free = [address for address in dict.fromkeys(choices) if address not in taken] or choices
        attempt = self._attempts.get(node, 0)
        self._attempts[node] = attempt + 1
        return free[attempt % len(free)]

    def displaced(self, node: int) -> None:
        """Record that another server responded to an attempt to reach ``node``."""
        self._displaced.add(node)

    def welcomed(self, node: int, address: str, welcome: Welcome, learn: Callable[[Addresses], None]) -> None:
        """Process the WELCOME that an attempt to reach ``node`` at ``address`` received from a node of this cluster.

        ``learn`` receives the addresses in it. Raises :class:`WrongCluster` if another node sent it.
        """
        self.met(address, welcome, learn)
        if welcome.node != node:
            raise WrongCluster(f"node {welcome.node} is listening at this address")
        self._start_over(node)

    def met(self, address: str, welcome: Welcome, learn: Callable[[Addresses], None]) -> None:
        """Process the WELCOME of whichever node of this cluster is at ``address``. ``learn`` receives its addresses."""
        if welcome.members:
            learn(decode_addresses(welcome.members))
        else:
            self.met_earlier_release(welcome.node, address)
