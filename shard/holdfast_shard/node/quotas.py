"""Moves quota shares between groups. Group leaders report their usage, and the meta group's leader rebalances the
shares.

The balancer proposes the reports to the meta group and sends the resulting shares to the lock groups. It passes no
state to the next leader. If a report or share is lost, the meta state machine still shows the difference, so it is sent
again until the difference is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import NamedTuple

import msgspec

from holdfast.protocol.errors import WrongCluster
from holdfast.protocol.frames import Kind, Options, QuotaShare, encode
from holdfast.protocol.levels import COORDINATING, KNOWN
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.messages import GroupRequestBody, Hello, Msg, Role, Welcome, decode_refusal, decode_roles
from holdfast.protocol.security.tls import Certificates
from holdfast.protocol.stream import Connection
from holdfast.servers.links import Dialer
from holdfast_shard.machine.meta_state.quota_shares import (
    NOTHING,
    Amounts,
    Report,
    Usage,
    decode_report,
    is_nearly_used,
)

from ..formation import Formation
from ..machine import META_GROUP, LockMachine, Machine, MetaMachine
from ..raft import Replica as RaftReplica
from .cluster.members import Members
from .serving.requests import GroupRequest, internal_request
from .serving.service import GroupService, Replica

GATHER_S = 0.005
"""The time for which reports and quota shares are collected, so that several fit in one log entry."""
RETRY_S = 1.0
"""The time after which a report or quota share that has had no effect is first sent again."""
RETRY_MAX_S = 8.0
"""The limit up to which that time doubles. On a narrow link, repetitions would otherwise delay their own effect."""
USES_PER_ENTRY_MAX = 2000
SHARES_PER_ROUND_MAX = 4000
"""The most shares that the balancer examines for sending at once, and that the reports in one log entry can change.
A report can change the tenant's share in every group, and all tenants are reported when a group is added."""
SHARES_PER_REQUEST_MAX = 1000

log = logging.getLogger("holdfast.node")


class _Sent(NamedTuple):
    content: object
    at: float
    retry_s: float


def _start_attempt(attempts: dict[tuple[int, int], _Sent], key: tuple[int, int], content: object, now: float) -> bool:
    """Record that ``content`` is sent now and return True, unless an earlier attempt may still take effect."""
    last = attempts.get(key)
    if last is None or last.content != content:
        attempts[key] = _Sent(content, now, RETRY_S)
    elif now - last.at >= last.retry_s:
        attempts[key] = _Sent(content, now, min(2 * last.retry_s, RETRY_MAX_S))
    else:
        return False
    return True


class QuotaBalancer:
    """Collects usage reports and distributes quota shares while this node leads the meta group."""

    def __init__(
        self,
        formation: Formation,
        node: int,
        machine: MetaMachine,
        replica: RaftReplica,
        services: Mapping[int, GroupService],
        *,
        tls: Certificates | None,
        members: Members,
        on_input: Callable[[], None],
        on_leading: Callable[[], None],
        on_link: Callable[[int, Connection, Welcome], None],
        now: Callable[[], float],
    ) -> None:
        """Create an inactive balancer.

        ``on_input`` is called after a request was queued on a local group service. ``on_leading`` is called when the
        balancer becomes active and needs usage reports. ``on_link`` receives each new connection to another node.
        """
        self._formation = formation
        self._node = node
        self._machine = machine
        self._replica = replica
        self._services = services
        self._tls = tls
        self._members = members
        self._on_input = on_input
        self._on_leading = on_leading
        self._on_link = on_link
        self._now = now
        self._leads = False
        self._applied = 0
        self._links: dict[int, Connection] = {}
        """The open connections to the other nodes, by node number."""
        self._leaders: dict[int, tuple[int, int]] = {}
        """The last known leader of each group, as (term, node)."""
        self._ids_told: dict[int, int] = {}
        """For each node, the version of the meta group's record from which it was last sent the tenant IDs."""
        self._dialing: dict[int, asyncio.Task[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        self._usages: dict[tuple[int, int], Usage] = {}
        """The newest usage report for each (group, tenant), kept until the meta state machine has applied it."""
        self._proposed: dict[tuple[int, int], _Sent] = {}
        self._carried: dict[tuple[int, int], _Sent] = {}
        """The last share version sent for each (group, tenant), with the leader to which it was sent."""

    def after_turn(self) -> None:
        """Start, stop or wake the balancer, according to the meta group's state after an engine turn."""
        if self._replica.ready != self._leads:
            self._leads = self._replica.ready
            if self._leads:
                self._begin()
            else:
                self.close()
        if self._leads and self._machine.applied_index != self._applied:
            self._applied = self._machine.applied_index
            self._wake(GATHER_S)

    @property
    def leads(self) -> bool:
        return self._leads

    def follow_nodes(self) -> None:
        """Keep a connection to exactly the other nodes of the cluster, while this node leads."""
        others = self._members.book.current.keys() - {self._node}
        for node in sorted(self._dialing.keys() - others):
            self._dialing.pop(node).cancel()
        for node in sorted(others - self._dialing.keys()) if self._leads else ():
            self._dialing[node] = asyncio.create_task(self._dial(node), name=f"balance quotas at node {node}")

    async def _dial(self, node: int) -> None:
        await self._dialer(node).run()

    def _begin(self) -> None:
        self.follow_nodes()
        self._on_leading()
        self._wake(GATHER_S)

    def close(self) -> None:
        """Stop balancing and discard all state. The next leader receives full reports."""
        for task in self._dialing.values():
            task.cancel()
        self._dialing.clear()
        for connection in list(self._links.values()):
            connection.close()
        self._links.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for memory in (self._leaders, self._usages, self._proposed, self._carried, self._ids_told):
            memory.clear()

    # Input.

    def report(self, report: Report) -> None:
        """Accept a usage report from the local reporter or from another node."""
        for use in report.uses:
            self._usages[(report.group, use.tenant)] = use
        self._wake(GATHER_S)

    def _dialer(self, node: int) -> Dialer:
        formation, members = self._formation, self._members

        def on_welcome(connection: Connection, welcome: Welcome) -> None:
            is_expected = (welcome.cluster, welcome.node) == (formation.cluster, node)
            if not is_expected or not members.is_member(node, welcome.identity):
                raise WrongCluster("a different node answers at this address")
            self._links[node] = connection
            self._ids_told.pop(node, None)
            self._on_link(node, connection, welcome)

        def on_message(connection: Connection, kind: int, group: int, request: int, body: bytes) -> None:
            if kind == Msg.USE:
                self.report(decode_report(body))
            elif kind == Msg.ROLES:
                for role in decode_roles(body):
                    if role.node == node and role.ready and role.term >= self._leaders.get(role.group, (0, 0))[0]:
                        self._leaders[role.group] = (role.term, node)
                self._wake(GATHER_S)
            elif kind == Msg.REFUSED and request == 0:
                connection.abort(decode_refusal(body).error())

        def on_closed(connection: Connection) -> None:
            if self._links.get(node) is connection:
                del self._links[node]

        return Dialer(
            lambda: members.book.address_of(node),
            lambda: Hello(
                PROTOCOL_VERSION,
                Role.BALANCER,
                formation.secret,
                formation.cluster,
                self._node,
                members.record.identity,
                levels=KNOWN,
            ),
            tls=lambda: members.toward(node, self._tls),
            on_welcome=on_welcome,
            on_message=on_message,
            on_closed=on_closed,
            on_trouble=lambda why: log.warning(
                "cannot reach node; quota shares not updated", extra={"peer": node, "why": why}
            ),
        )

    # Work.

    def _wake(self, delay_s: float) -> None:
        due_at = self._now() + delay_s
        if not self._leads or (self._timer is not None and self._due_at <= due_at):
            return
        if self._timer is not None:
            self._timer.cancel()
        self._due_at = due_at
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._work)

    def _work(self) -> None:
        self._timer = None
        now = self._now()
        self._propose(now)
        self._carry(now)
        self._send_tenant_ids()
        if self._usages or self._carried:
            self._wake(RETRY_S)

    def _send_tenant_ids(self) -> None:
        """Send the tenant IDs to the nodes that do not vote in the meta group, which need them as metric labels."""
        machine = self._machine
        if machine.level < COORDINATING:
            return
        for node, link in self._links.items():
            if node not in self._replica.voters and self._ids_told.get(node) != machine.version:
                if link.paused:
                    self._wake(RETRY_S)
                    continue
                self._ids_told[node] = machine.version
                link.send(Msg.TENANT_IDS, 0, 0, encode(machine.tenancy.ids()))

    def _propose(self, now: float) -> None:
        """Propose the usage reports that the meta group has not applied yet."""
        quota_shares = self._machine.quota_shares
        by_group: dict[int, list[Usage]] = {}
        count = 0
        # Nothing can be proposed during a leadership transfer.
        room = self._tenants_per_round() if self._leads_here(META_GROUP) else 0
        for key, use in list(self._usages.items()):
            if count >= room:
                break
            if not quota_shares.is_news(key[0], use):
                del self._usages[key]
                self._proposed.pop(key, None)
                continue
            count += 1  # Reports that are on their way count too, because they may end up in the same entry.
            if _start_attempt(self._proposed, key, use, now):
                by_group.setdefault(key[0], []).append(use)
        if by_group:
            reports = [Options(change=encode(Report(group, uses))) for group, uses in by_group.items()]
            self._send_to_leader(META_GROUP, Kind.REPORT, reports)

    def _carry(self, now: float) -> None:
        """Send each group the quota shares that its usage reports have not confirmed yet."""
        quota_shares = self._machine.quota_shares
        unreported: set[tuple[int, int]] = set()
        for group in quota_shares.groups:
            due: list[QuotaShare] = []
            leader = self._node if self._leads_here(group) else self._leaders.get(group)
            for quota_share in islice(quota_shares.unreported(group), self._tenants_per_round()):
                key = (group, quota_share.tenant)
                unreported.add(key)
                if self._reaches(group) and _start_attempt(self._carried, key, (quota_share.version, leader), now):
                    due.append(quota_share)
            for at in range(0, len(due), SHARES_PER_REQUEST_MAX):
                part = due[at : at + SHARES_PER_REQUEST_MAX]
                self._send_to_leader(group, Kind.ALLOT, [Options(quota_share=quota_share) for quota_share in part])
        self._carried = {key: sent for key, sent in self._carried.items() if key in unreported}
        if unreported:
            self._wake(RETRY_S)

    def _tenants_per_round(self) -> int:
        return min(max(SHARES_PER_ROUND_MAX // len(self._machine.quota_shares.groups), 1), USES_PER_ENTRY_MAX)

    def _leads_here(self, group: int) -> bool:
        service = self._services.get(group)
        return service is not None and service.leads

    def _reaches(self, group: int) -> bool:
        link = self._links.get(self._leaders.get(group, (0, 0))[1])
        return self._leads_here(group) or (link is not None and not link.paused)

    def _send_to_leader(self, group: int, kind: Kind, options: Iterable[Options]) -> None:
        """Send operations to the group's leader. Ignore the response: the meta state machine will show the outcome."""
        body = internal_request(kind, list(options))
        if self._leads_here(group):
            self._services[group].write(GroupRequest(None, 0, body))
            self._on_input()
        else:
            self._links[self._leaders[group][1]].send(
                Msg.OPS, group, 1, encode(GroupRequestBody([], msgspec.Raw(body)))
            )


SCAN_S = 0.2
"""The interval at which the usage of all tenants in a group is scanned."""
SCAN_SHARE = 0.02
"""The fraction of a core that scans may use. The scan interval is extended to stay below it."""
PROMPT_S = 0.02
"""The minimum interval between two usage reports for one group. An exhausted quota share is reported within this
time."""
WANTED_S = 1.0
"""The time for which a quota rejection counts as a request for a larger share."""
SMALL = 16
"""Usage changes below 1/``SMALL`` of a share are not reported, because each report costs a meta group entry."""
USES_PER_REPORT_MAX = 1000


class UsageReporter:
    """Reports the quota usage of the groups that this node leads to the quota balancer.

    Each report contains only the changes since the previous one, so a connection must not lose reports. After a new
    connection, everything is reported again.
    """

    def __init__(
        self,
        machines: Mapping[int, Machine],
        replicas: Mapping[int, Replica],
        *,
        send: Callable[[Report], bool],
        now: Callable[[], float],
    ) -> None:
        """Create a reporter. ``send`` must return whether a balancer was connected to receive the report."""
        self._groups: dict[int, _Group] = {}
        for group, machine in machines.items():
            self.add_group(group, machine, replicas[group])
        self._send = send
        self._now = now
        self._timer: asyncio.TimerHandle | None = None
        self._listened = False

    def add_group(self, group: int, machine: Machine, replica: Replica) -> None:
        if isinstance(machine, LockMachine):
            self._groups[group] = _Group(group, machine, replica)

    def remove_group(self, group: int) -> None:
        self._groups.pop(group, None)

    def begin(self) -> None:
        """Report everything again, because a new balancer has connected."""
        for group in self._groups.values():
            group.forget()
        self._listened = True
        self._arm(0.0)

    def after_turn(self) -> bool:
        """Report the urgent usage changes after an engine turn, without waiting for the next scan.

        Return whether changes remain for a later turn, because their group has just sent a report.
        """
        if not self._listened:
            return False
        now = self._now()
        remain = False
        for group in self._groups.values():
            if group.machine.noteworthy and group.leads():
                if now >= group.prompt_at:
                    self._report(group, group.machine.take_noteworthy(), now)
                else:
                    remain = True
        return remain

    def _scan(self) -> None:
        began = self._now()
        for group in self._groups.values():
            if group.leads():
                group.machine.take_noteworthy()
                numbers = group.machine.tenant_numbers()
                self._report(group, numbers, began)
                group.keep(numbers)
        if self._listened:
            self._arm(max(SCAN_S, (self._now() - began) / SCAN_SHARE))

    def _report(self, group: _Group, tenants: set[int] | list[int], now: float) -> None:
        group.prompt_at = now + PROMPT_S
        uses = [use for use in (group.news(number, now) for number in tenants) if use is not None]
        for at in range(0, len(uses), USES_PER_REPORT_MAX):
            if not self._send(Report(group.number, uses[at : at + USES_PER_REPORT_MAX])):
                self._listened = False
                return

    def _arm(self, delay_s: float) -> None:
        self.close()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._scan)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _Group:
    def __init__(self, number: int, machine: LockMachine, replica: Replica) -> None:
        self.number = number
        self.machine = machine
        self.prompt_at = 0.0
        self._replica = replica
        self._term = 0
        """The term to which the reports in ``_told`` belong."""
        self._told: dict[int, Usage] = {}
        self._demand: dict[int, tuple[float, Amounts]] = {}
        """The quota that each tenant has requested but not received, as (time at which the request expires, additional
        amounts)."""

    def forget(self) -> None:
        self._told.clear()

    def keep(self, tenants: list[int]) -> None:
        """Forget all tenants that are not in ``tenants``, because they have been deleted."""
        if len(self._told) > len(tenants):
            self._told = {number: self._told[number] for number in tenants if number in self._told}
            self._demand = {number: self._demand[number] for number in tenants if number in self._demand}

    def leads(self) -> bool:
        """Return whether this replica is the leader and has applied all entries from earlier terms. If a new term has
        started, also reset the record of what has been reported.

        Only a leader that has applied all earlier entries knows the current usage.
        """
        if not self._replica.ready:
            return False
        if self._replica.term != self._term:
            # Discard the earlier quota rejections, because the previous leader has already reported them.
            self._term = self._replica.term
            self._told.clear()
            self._demand.clear()
            for number in self.machine.take_noteworthy():
                self.machine.take_usage(number)
        return True

    def news(self, tenant: int, now: float) -> Usage | None:
        use = self.machine.take_usage(tenant)
        if use.wanted != NOTHING:
            self._demand[tenant] = (now + WANTED_S, use.wanted)
        until, wanted = self._demand.get(tenant, (now, NOTHING))
        if wanted != NOTHING and until <= now:
            del self._demand[tenant]
            wanted = NOTHING
        use = Usage(tenant, use.version, use.used, wanted)
        told = self._told.get(tenant)
        if told is not None and _is_minor_change(told, use, self.machine.share_of(tenant)):
            return None
        self._told[tenant] = use
        return use


def _is_minor_change(told: Usage, use: Usage, share: Amounts) -> bool:
    """Return whether the usage has changed too little for the meta group to move any quota.

    If a share was reduced below the current usage, the usage is always reported exactly, because that amount stays
    reserved for the group until the usage drops.
    """
    if (told.version, told.wanted) != (use.version, use.wanted):
        return False
    return all(
        before == now
        or (
            max(before, now) <= limit
            and SMALL * abs(now - before) < limit
            and is_nearly_used(before, limit) == is_nearly_used(now, limit)
        )
        for before, now, limit in zip(told.used, use.used, share, strict=True)
    )
