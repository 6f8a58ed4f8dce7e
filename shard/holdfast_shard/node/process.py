"""A shard node: starts its listener, peer connections and engine loop, reports its status, and shuts it down."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from typing import TYPE_CHECKING

from holdfast._util.extensions import is_extension
from holdfast.protocol.addresses import split_address
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import encode
from holdfast.protocol.levels import HARDENED, KNOWN, NEWEST, OLDEST, stamp_of
from holdfast.protocol.messages import GroupRole, Msg, NodeRecord, Refusal
from holdfast.protocol.messages import Role as CallerRole
from holdfast.protocol.tls import Certificates, watch_certificates
from holdfast.servers.expiry import certificate_status
from holdfast.servers.telemetry.histogram import percentiles_ms

from ..formation import (
    FRESH_FILE,
    load_directory,
    note_caught_up,
    note_journal,
    renew_formation,
    require_journal,
    requiring,
)
from ..machine import META_GROUP, LockMachine, MetaMachine
from ..machine.quota_shares import Report
from ..raft import ReplicaConfig, Role
from ..raft.disk import DiskError
from .backups import SnapshotServer
from .controller import Controller
from .engine_loop import MARK_AFTER_S, SNAPSHOT_PAUSE_S, SNAPSHOT_STEP_S, TIMER_MIN_S, TURN_S, TURNS_MAX, EngineLoop
from .environment import Clocks, NodeEnvironment
from .executor import StepExecutor
from .leadership import LeadershipLog
from .listener import Listener
from .members import Members
from .meta_group import AuditFile, MetaWatch, announce
from .peers import Peers
from .quotas import QuotaBalancer, UsageReporter
from .service import Told

if TYPE_CHECKING:
    from holdfast.protocol.stream import Connection
    from holdfast.servers.telemetry.metrics import Instruments

__all__ = [
    "MARK_AFTER_S", "SNAPSHOT_PAUSE_S", "SNAPSHOT_STEP_S", "TIMER_MIN_S", "TURN_S", "TURNS_MAX",
    "EngineLoop", "CONFIG", "Node", "listening_line",
]  # fmt: skip

LOG_TAIL_BYTES = 16 << 20
"""The amount of log that each group keeps after compaction. A snapshot is also triggered when the log has grown by this
amount.

This is below the engine's default, because the log is held in memory and is applied again after a restart.
"""

CONFIG = ReplicaConfig(kept_tail_bytes=LOG_TAIL_BYTES, snapshot_log_bytes=LOG_TAIL_BYTES)

HANDOVER_S = 1.0
"""The longest time that a node spends transferring its leaderships during a graceful shutdown."""
HANDOVER_LOOK_S = 0.005

log = logging.getLogger("holdfast.node")


class Node:
    """A shard node. Create it inside a running event loop, then call :meth:`run` and :meth:`serve`.

    ``listen`` overrides the address from the formation. ``advertise`` is the address that other servers connect to, if
    it differs from ``listen``. ``tls`` secures both incoming and outgoing connections. With ``keep_leaders``,
    the controller moves no leadership to or from this node.
    """

    def __init__(
        self,
        surroundings: NodeEnvironment,
        listen: str | None = None,
        advertise: str | None = None,
        config: ReplicaConfig = CONFIG,
        tls: Certificates | None = None,
        *,
        keep_leaders: bool = False,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._now = surroundings.monotonic
        self._tls = tls
        disk = self._disk = surroundings.disk
        self.formation, self.record = load_directory(disk)
        self.listening = listen or self.record.address
        self.address = advertise or self.listening
        """The address at which other servers reach this node. A host name is not resolved, because its IP may
        change."""
        self._advertised = advertise is not None
        disk.lock()
        number = self.record.node
        has_journal = any(name.startswith("journal") for name in disk.names())
        require_journal(disk, self.formation, number, has_journal=has_journal)
        self._failure: BaseException | None = None
        self._stopping = asyncio.Event()
        self._reported_diverged: set[int] = set()
        self._roles: dict[int, GroupRole] = {}
        self._leadership = LeadershipLog(number, self.formation.members_of(number))
        self._meta_changed = asyncio.Event()
        self._clocks = Clocks(surroundings.wall, surroundings.monotonic)
        self.members = Members(self.formation, number, disk, on_moved=self._peer_moved, publish=self._publish_members)
        self.peers = Peers(
            self.formation,
            number,
            tls=tls,
            members=self.members,
            requires=lambda: self.formation.requires,
            clocks=self._clocks,
            on_connected=self._peer_connected,
            on_disconnected=self._peer_disconnected,
        )
        self.engine = EngineLoop(
            self.formation,
            number,
            surroundings,
            config=config,
            fresh=disk.exists(FRESH_FILE),
            stamp=self._stamp,
            on_messages=self.peers.send,
            on_results=lambda services: self.listener.answer_now(services),  # noqa: PLW0108 - created below
            on_progress=self._progress,
            on_fatal=self._fatal,
        )
        self.peers.on_message = self.engine.receive
        note_journal(disk)
        if self.engine.journal.torn is not None:
            log.warning(
                "removed an incomplete record from the end of the journal",
                extra={"torn": str(self.engine.journal.torn)},
            )
        self._reporter = UsageReporter(
            self.engine.machines, self.engine.host.replicas, send=self._send_report, now=self._now
        )
        self.executor = StepExecutor(number, self.engine, self._now, keeps_leaders=keep_leaders)
        self.controller = Controller(number, self.executor, self._now)
        self._snapshots = SnapshotServer(number, self.engine)
        self.listener = Listener(
            self.formation,
            number,
            self.engine.services,
            clock=self._now,
            tls=tls,
            members=lambda: {record.node for record in self._node_records()},
            on_input=self.engine.wake,
            addresses=self.members.encoded,
            on_peer=self.peers.accepted,
            on_peer_closed=self.peers.closed,
            status=self.status,
            roles=lambda: list(self._roles.values()),
            greeting=lambda: [] if self._watch is None else self._watch.greeting(),
            on_balancer=self._meta_leader_connected,
            requires=lambda: self.formation.requires,
            clocks=self._clocks,
            on_level=self._on_level,
            on_backup=self._snapshots.respond,
        )
        meta = self.engine.machines.get(META_GROUP)
        self._meta = meta if isinstance(meta, MetaMachine) else None
        self._meta_index = 0
        """The last index of the meta group that `_follow_meta` has processed."""
        self._watch = self._meta_watch()
        self._balancer = self._meta_balancer()

    def _meta_watch(self) -> MetaWatch | None:
        if self._meta is None:
            return None
        listener = self.listener
        return MetaWatch(
            self._meta,
            self.engine.host.replicas[META_GROUP],
            AuditFile(self._disk),
            broadcast=listener.broadcast,
            routers=lambda: listener.routers,
        )

    def _meta_balancer(self) -> QuotaBalancer | None:
        if self._meta is None:
            return None
        return QuotaBalancer(
            self.formation,
            self.record.node,
            self._meta,
            self.engine.host.replicas[META_GROUP],
            self.engine.services,
            tls=self._tls,
            address_of=self._address_of,
            on_input=self.engine.wake,
            on_leading=self._reporter.begin,
            on_link=self.controller.linked,
            now=self._now,
        )

    def _meta_leader_connected(self, connection: Connection) -> None:
        self.executor.serve(connection)
        self._reporter.begin()

    def _send_report(self, report: Report) -> bool:
        heard = self.listener.broadcast(Msg.USE, encode(report), CallerRole.BALANCER)
        if self._balancer is not None and self._balancer.leads:
            self._balancer.report(report)
            heard = True
        return heard

    async def run(self) -> tuple[str, int]:
        """Start listening and join the Raft groups. Return the bound address."""
        host, port = split_address(self.listening, port_min=0)
        address = await self.listener.listen(host, port)
        self.listening = f"{address[0]}:{address[1]}"
        if port == 0 and not self._advertised:
            self.address = f"{host}:{address[1]}"
        self._follow_addresses()
        self.members.start(self.address, self._clocks.wall_ms)
        self.peers.start()
        self.engine.wake()
        return address

    def instruments(self) -> Instruments:
        """Create the node's metric instruments. The caller must close them."""
        # Imported lazily, so that a node without metrics saves the import time and the memory.
        from .metrics import NodeMetrics  # noqa: PLC0415

        return NodeMetrics(
            self.engine,
            self._leadership,
            self._clocks,
            self._tls,
            lambda: self.listener.tenant_ids,
            controller=self.controller,
            executor=self.executor,
        ).instruments

    def heed_signals(self) -> None:
        """Make SIGTERM and SIGINT stop :meth:`serve`. Call this before reporting that the process is ready."""
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._stopping.set)

    async def serve(self) -> None:
        """Serve until a stop signal or a fatal error, then shut down. Re-raise the error if there was one."""
        announcing = asyncio.create_task(self._announce(), name="announce")
        watching = asyncio.create_task(self._watch_certificates(), name="certificates")
        await self._stopping.wait()
        for task in (announcing, watching):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        if self._failure is None:
            await self._hand_over()
        await self.close()
        if self._failure is not None:
            raise self._failure

    async def _announce(self) -> None:
        await announce(
            self.formation,
            self.record.node,
            self.address,
            known=lambda: None if self._meta is None else self._logged_addresses()[self.record.node],
            changed=self._meta_changed,
            members=self._meta_members,
            tls=self._tls,
        )

    async def _watch_certificates(self) -> None:
        if self._tls is None:
            return
        now = asyncio.Event()
        self._loop.add_signal_handler(signal.SIGHUP, now.set)
        await watch_certificates(
            [self._tls],
            now=now,
            on_loaded=lambda: log.info("certificates were read again"),
            on_trouble=lambda why: log.error("certificates cannot be used", extra={"why": why}),
        )

    async def _hand_over(self) -> None:
        """Transfer leadership before a graceful shutdown, so that the other nodes need not detect a failure first."""
        self.executor.keeps_leaders = True
        self.engine.tick()
        deadline = self._loop.time() + HANDOVER_S
        while self._failure is None and self.engine.host.hand_over_all(self._now()):
            if self._loop.time() >= deadline:
                return
            self.engine.wake()
            await asyncio.sleep(HANDOVER_LOOK_S)

    async def close(self) -> None:
        self._leadership.close()
        if self._watch is not None:
            self._watch.close()
        self._reporter.close()
        if self._balancer is not None:
            self._balancer.close()
        self.controller.set_active(active=False)
        self.members.close()
        await self.peers.close()
        await self.listener.close()
        self._snapshots.close()
        self.engine.close()

    # Levels.

    def _stamp(self) -> int:
        unix_s = self._clocks.unix_s()
        stamp = stamp_of(unix_s)
        if not stamp:
            log.error("clocks of most nodes are wrong; fencing tokens not advanced", extra={"unix_s": unix_s})
        return stamp

    def _on_level(self, kind: int, group: int, level: int, told: Told) -> None:
        """Handle a router's REQUIRE or RISE request during an upgrade, and pass the result to ``told``."""
        service = self.engine.services.get(group)
        if not OLDEST <= level <= NEWEST:
            told(Refusal(Code.INVALID, f"node {self.record.node} supports levels {OLDEST} to {NEWEST}, got {level}"))
        elif kind == Msg.REQUIRE:
            told(self._require(level))
        elif service is None:
            told(Refusal(Code.NO_SUCH_GROUP, f"group {group} has no replica on this node"))
        elif level > self.formation.requires:
            told(Refusal(Code.CONFLICT, f"node {self.record.node} does not require level {level} yet"))
        else:
            service.rise(level, told)

    def _require(self, level: int) -> Refusal | None:
        """Require ``level`` from now on. Releases that do not support that level can then neither use this data
        directory nor connect to this node."""
        older = self.listener.older_than(level)
        if older:
            return Refusal(Code.CONFLICT, f"{older[0]} does not support level {level}: upgrade it first")
        if level > self.formation.requires:
            after = requiring(self.formation, level)
            try:
                renew_formation(self._disk, after)
            except DiskError as error:
                return Refusal(Code.UNAVAILABLE, f"node {self.record.node} cannot write the level to its disk: {error}")
            self.formation = after
            log.info("an upgrade has begun", extra={"level": level})
        return None

    # Callbacks between the engine and the sockets.

    def _peer_connected(self, peer: int) -> None:
        self.executor.connected_at[peer] = self._now()
        self.engine.host.connected(peer, self._now())
        self.engine.wake()

    def _peer_disconnected(self, peer: int) -> None:
        self.executor.connected_at.pop(peer, None)
        self.engine.host.disconnected(peer, self._now())
        self.engine.wake()

    def _progress(self, changed: set[int]) -> None:
        self.listener.answer(self.engine.active)
        if changed:
            self._report_changes(changed)
        if self._meta is not None and (self._meta.applied_index != self._meta_index or META_GROUP in changed):
            self._follow_meta(self._meta)
        if self.engine.is_fresh and all(replica.may_vote for replica in self.engine.host.replicas.values()):
            self.engine.is_fresh = False
            note_caught_up(self._disk)
            log.info("this replacement has caught up and takes part in elections")
        if self.engine.has_usage_news:
            self.engine.has_usage_news = self._reporter.after_turn()

    def _report_changes(self, changed: set[int]) -> None:
        """Log the role changes in these groups, and send the new roles to routers and to the quota balancer."""
        news = False
        for group in sorted(changed):
            replica = self.engine.host.replicas[group]
            level = self.engine.machines[group].level
            role = GroupRole(group, replica.term, replica.leader or 0, replica.ready, level)
            if role != self._roles.get(group):
                self._leadership.changed(self._roles.get(group), role)
                self._roles[group] = role
                news = True
            if replica.replication.diverged:
                self._report_diverged(group, replica.replication.diverged)
        if news:
            roles = encode(list(self._roles.values()))
            self.listener.broadcast(Msg.ROLES, roles)
            self.listener.broadcast(Msg.ROLES, roles, CallerRole.BALANCER)

    def _follow_meta(self, meta: MetaMachine) -> None:
        """Update the routers, the quota balancer and the controller after a change in the meta group."""
        self._meta_index = meta.applied_index
        if self._watch is not None and self._watch.after_turn():
            self._meta_changed.set()
            self._follow_addresses()
        if self._balancer is not None:
            self._balancer.after_turn()
            self.controller.set_active(active=self._balancer.leads)

    def _report_diverged(self, group: int, diverged: set[int]) -> None:
        for member in diverged - self._reported_diverged:
            self._reported_diverged.add(member)
            text = "a member has lost what it acknowledged: stop it and replace its disk (holdfast node replace)"
            log.critical(text, extra={"group": group, "member": member})

    def _fatal(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
            log.critical("node failed and stops", extra={"why": repr(error)}, exc_info=error)
            self.engine.stop()
            self._stopping.set()

    # Addresses and status.

    def _address_of(self, peer: int) -> str:
        return self.members.book.address_of(peer)

    def _logged_addresses(self) -> dict[int, str]:
        return {record.node: record.address for record in self._node_records()}

    def _follow_addresses(self) -> None:
        if self._meta is not None:
            self.members.book.follow(self._logged_addresses(), self._meta.version)

    def _peer_moved(self, peer: int) -> None:
        self.peers.redial(peer)

    def _publish_members(self, body: bytes) -> None:
        self.peers.publish(body)
        self.listener.broadcast(Msg.MEMBERS, body, level=HARDENED)

    def _node_records(self) -> tuple[NodeRecord, ...]:
        return self.formation.nodes if self._meta is None else self._meta.nodes

    def _meta_members(self) -> dict[int, str]:
        members = next(record.members for record in self.formation.groups if record.group == META_GROUP)
        return {m: self.listening if m == self.record.node else self._address_of(m) for m in members}

    def status(self, tenants: list[int]) -> dict[str, object]:
        """Return the node's status, including the usage of each of ``tenants`` in its groups.

        Health data is included only if ``tenants`` is empty, because routers poll the usage often and do not need it.
        """
        table = {}
        for group, replica in self.engine.host.replicas.items():
            machine = self.engine.machines[group]
            table[group] = {
                "group": group,
                "role": "leader" if replica.role is Role.LEADER else replica.role.value,
                "leader": replica.leader or 0,
                "term": replica.term,
                "epoch": machine.term,
                "ready": replica.ready,
                "commit": replica.commit_index,
                "applied": replica.applied_index,
                "last": replica.last_index,
                "digest": machine.digest.hex(),
                "digest_index": machine.digest_index,
                "level": machine.level,
                **machine.counts(),
                **({} if tenants else self._group_health(group)),
            }
            if tenants and isinstance(machine, LockMachine):
                table[group]["usage"] = {tenant: machine.usage_of(tenant) for tenant in tenants}
                table[group]["handovers"] = self.engine.services[group].handovers.counts(tenants)
                table[group]["handover_s"] = self.engine.services[group].handovers.sums_s(tenants)
                table[group]["failures"] = {tenant: machine.failure_counts(tenant) for tenant in tenants}
        return {
            "node": self.record.node,
            "address": self.address,
            "pid": os.getpid(),
            "up": True,
            "compiled": is_extension("holdfast_shard.machine.lock_table"),
            "cluster": self.formation.cluster,
            "levels": KNOWN,
            "older": self.listener.older_than(NEWEST),
            "dropped": self.engine.host.dropped,
            "received": sum(each.received for each in self.listener.connections | self.peers.connections),
            "syncs": self.engine.journal.syncs,
            "groups": list(table.values()),
            **({} if tenants else self._health()),
        }

    def _health(self) -> dict[str, object]:
        return {
            "sync_ms": percentiles_ms(self.engine.recent_syncs),
            "loop_late_ms": percentiles_ms(self.engine.recent_lateness),
            "clock_ahead_s": round(self._clocks.ahead_s(), 3),
            "slow": self.executor.slow,
            "controls": self.controller.is_active,
            "waiting": self.controller.waiting,
            **certificate_status([self._tls]),
        }

    def _group_health(self, group: int) -> dict[str, object]:
        replica, machine = self.engine.host.replicas[group], self.engine.machines[group]
        return {
            "commit_ms": percentiles_ms(self.engine.services[group].recent_commits) if replica.ready else None,
            "apply_ms": percentiles_ms(replica.applier.recent_runs),
            "leader_changes": self._leadership.changes[group],
            "checkpoints": [(index, digest.hex()) for index, digest in machine.checkpoints.values()],
            "members_away": [peer for peer in replica.peers if not replica.reachable(peer)],
            "members_diverged": sorted(replica.replication.diverged),
        }


def listening_line(node: Node) -> dict[str, object]:
    """Return the JSON object that the node prints when it is ready to accept connections."""
    return {
        "event": "listening",
        "node": node.record.node,
        "address": node.listening,
        "advertised": node.address,
        "compiled": is_extension("holdfast_shard.machine.lock_table"),
        "pid": os.getpid(),
    }
