"""Looks for a lock in the other groups, if the group that the client has asked does not help.

A straggler is normally reached through the group of its slot. Without this search, an outage of that group, or an
unfinished move of the slot, would keep a healthy holder from renewing, checking and releasing it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from holdfast.errors import HoldfastError
from holdfast_common.protocol.frames import Kind, Status
from holdfast_common.protocol.names import hash_of
from holdfast_common.protocol.redirects import redirects_in

from .client import ClientCore
from .client_number import StandaloneCaller
from .lease import GroupClient

SEARCH_AFTER_MS: Final = 250.0
"""The time without a useful response, beyond two round trips, after which the other groups are asked."""
NO_TOKEN: Final = 0
"""A token that no grant has. A ``CHECK`` of it shows only whether a group has the name."""


def patience_ms(group: GroupClient) -> float:
    return SEARCH_AFTER_MS + 2000 * group.writes.round_trip_s


def is_silent(group: GroupClient) -> bool:
    """Return whether the client has had no response from a group lately, so that the group may be down."""
    return group.runtime.clock() - max(group.writes.responded_ms, group.reads.responded_ms) >= patience_ms(group)


class Search:
    """Asks ``groups`` whether they have a name, and notes the one that does as a redirect.

    ``on_end`` is called once, when a group has been found or all have responded or failed.
    """

    def __init__(
        self, core: ClientCore, name: str, token: int, groups: list[GroupClient], on_end: Callable[[Search], None]
    ) -> None:
        self._core, self._name, self._token, self._on_end = core, name, token, on_end
        self.found: GroupClient | None = None
        self.is_held = False
        """Whether ``token`` holds the lock in the group that was found."""
        self.is_conclusive = True
        """Whether every group that has ended its part has said where the name is."""
        # A miss says nothing about the groups that were not asked.
        self._key = hash((hash_of(core.tenant, name), *(group.number for group in groups)))
        if core.redirects.was_missed(self._key, core.clock()):
            groups, self.is_conclusive = [], False
        self._pending = len(groups)
        for group in groups:
            self._probe(group, token)
        if not groups:
            on_end(self)

    def _probe(self, group: GroupClient, token: int) -> None:
        group.reads.call(_Probe(self, group, token), Kind.CHECK.value, self._name, 0, token)

    def on_probe(self, group: GroupClient, token: int, status: int | None, detail: object) -> None:
        """Handle a group's response to a ``CHECK`` of ``token``, or with the status None its failure."""
        if self.found is not None:
            return
        is_redirected = status == Status.MOVED and bool(redirects_in(detail))
        if status == Status.MOVED and not is_redirected and token != NO_TOKEN:
            # The token is in the range of a delegated hold, if the group has the name at all.
            self._probe(group, NO_TOKEN)
            return
        self._pending -= 1
        if status in (Status.OK, Status.NOT_HELD):
            self.found, self.is_held = group, status == Status.OK or token != self._token
            self._core.expect(self._name, group)
        elif not is_redirected:
            self.is_conclusive = False
        if self.found is None and not self._pending and self.is_conclusive:
            self._core.redirects.note_miss(self._key, self._core.clock())
        if self.found is not None or not self._pending:
            self._on_end(self)


class _Probe(StandaloneCaller):
    def __init__(self, search: Search, group: GroupClient, token: int) -> None:
        self._search, self._group, self._token = search, group, token

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        self._search.on_probe(self._group, self._token, status, detail)

    def on_error(self, kind: int, error: HoldfastError) -> None:
        self._search.on_probe(self._group, self._token, None, None)


class _RenewalProbe(StandaloneCaller):
    def __init__(self, on_found: Callable[[], None], on_failed: Callable[[], None]) -> None:
        self._on_found, self._on_failed = on_found, on_failed

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if status in (Status.OK, Status.NOT_HELD, Status.CHANGED):
            self._on_found()
        elif status == Status.UNREGISTERED or (status == Status.MOVED and not redirects_in(detail)):
            self._on_failed()  # The group has not said whether it has the lock.

    def on_error(self, kind: int, error: HoldfastError) -> None:
        self._on_failed()


class Request(Protocol):
    """An operation on a lock that may be a straggler."""

    @property
    def asked_group(self) -> GroupClient | None:
        """The group to which the operation was last sent, or None once its result is no longer needed."""

    @property
    def was_moved(self) -> bool:
        """Whether the last response was ``MOVED``."""

    def start_again(self) -> None:
        """Send the operation anew, if it is harmless that an earlier attempt may still be applied."""


class Seeker:
    """Searches for the lock of a request that gets no useful response, and sends the request to the group found.

    An operation that ``ends_hold`` is sent there only if the hold is still there. Otherwise its first attempt may have
    ended the hold before the name moved, and only that attempt's response tells.
    """

    def __init__(
        self,
        core: ClientCore,
        request: Request,
        name: str,
        token: int,
        *,
        ends_hold: bool,
        renewal_ms: int | None = None,
    ) -> None:
        self._renewal_ms = renewal_ms
        """The TTL of the request, if it is a renewal."""
        self._probed: set[GroupClient] = set()
        """The groups that got the renewal itself. A held lock does not move, so one response of each is enough."""
        self._core, self._request, self._name, self._token, self._ends_hold = core, request, name, token, ends_hold
        self._check_later()

    def _check_later(self) -> None:
        group = self._request.asked_group
        if group is not None and not self._core.closed:
            self._core.after(patience_ms(group), self._check)

    def _check(self) -> None:
        group = self._request.asked_group
        if group is None or self._core.closed:
            return
        # A group that responds to other requests is only slow, and a search would add to the load.
        if self._core.connected and (self._request.was_moved or is_silent(group)):
            others = [each for each in self._core.all_groups() if each is not group]
            Search(self._core, self._name, self._token, others, self._on_search_end)
            if self._renewal_ms is not None:
                self._core.after(patience_ms(group), partial(self._renew_if_throttled, others))
        else:
            self._check_later()

    def _renew_if_throttled(self, groups: list[GroupClient]) -> None:
        """Ask with the renewal itself where the tenant's rate has delayed the search. It never delays a renewal."""
        for group in groups:
            is_candidate = self._request.asked_group not in (None, group) and group not in self._probed
            if is_candidate and group.reads.throttled_until_ms:
                self._probed.add(group)
                probe = _RenewalProbe(partial(self._on_renewed, group), partial(self._probed.discard, group))
                group.writes.call(probe, Kind.RENEW.value, self._name, 0, self._token, self._renewal_ms or 0)

    def _on_renewed(self, group: GroupClient) -> None:
        self._core.expect(self._name, group)
        if self._request.asked_group not in (None, group):
            self._request.start_again()

    def _on_search_end(self, search: Search) -> None:
        if search.found is None:
            if not search.is_conclusive:
                self._check_later()
        elif self._request.asked_group not in (None, search.found) and (search.is_held or not self._ends_hold):
            self._request.start_again()
