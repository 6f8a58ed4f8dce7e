"""A node, put together: listener, peers, engine loop; start, status and stop.

Engine, journal and sockets share one event loop. The journal is synced inline by default: on the disks measured a sync
costs less than waking a thread (``docs/internals/adr/0003-sync-inline-or-thread.md``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

from holdfast._util.extensions import is_extension
from holdfast.protocol.addresses import split_address
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import encode
from holdfast.protocol.levels import KNOWN, NEWEST, OLDEST, stamp_of
from holdfast.protocol.messages import GroupRole, Msg, NodeRecord, Refusal
from holdfast.protocol.messages import Role as CallerRole
from holdfast.protocol.stream import turn_end
from holdfast.protocol.tls import Certificates, watch_certificates
from holdfast.servers.expiry import certificate_ends
from holdfast.servers.telemetry.histogram import percentiles_ms, recent_durations

from ..formation import (
    FRESH_FILE,
    Formation,
    load_directory,
    note_caught_up,
    note_journal,
    renew_formation,
    require_journal,
    requiring,
)
from ..machine import META_GROUP, LockMachine, Machine, MetaMachine
from ..machine.quota_shares import Report
from ..raft import MultiRaftHost, ReplicaConfig, Role, SnapshotJob
from ..raft.disk import DiskError
from ..raft.journal import Journal
from ..raft.snapshots import SnapshotStore
from .leadership import LeadershipLog
from .listener import Listener
from .meta_group import AuditFile, MetaWatch, announce
from .peers import Peers
from .quotas import QuotaBalancer, UsageReporter
from .service import GroupService, Told
from .surroundings import Clocks, Surroundings

if TYPE_CHECKING:
    from holdfast.servers.telemetry.metrics import Instruments

SNAPSHOT_STEP_S = 0.002
"""How long one step of writing a snapshot may hold the loop."""
SNAPSHOT_PAUSE_S = 0.010
"""Between two steps: a group's snapshot takes a sixth of a core, for its replicas come to theirs at the same entry, and
have the same to do meanwhile. A million rows take some twenty seconds, in which the log grows on."""
TURNS_MAX = 8
"""Rounds of engine and journal in one go before sockets get their turn again."""
TURN_S = 0.01
"""Likewise: a leader with much to do must go on hearing votes and broken connections."""
MARK_AFTER_S = 1.0
"""How long the journal rests before it notes that all of it is synced."""
TIMER_MIN_S = 0.001
"""Event loops count milliseconds: a timer for less may ring at once, and again."""


class EngineLoop:
    """Owns engine, journal and state machines of one node. In each turn what came in goes through engine and journal,
    and what follows goes out.

    ``on_progress`` is called after each turn, with the groups whose replicas have changed; ``on_fatal`` once, when it
    can serve no more."""

    def __init__(
        self,
        formation: Formation,
        node: int,
        surroundings: Surroundings,
        *,
        config: ReplicaConfig,
        fresh: bool,
        stamp: Callable[[], int],
        on_messages: Callable[[dict[int, list[bytes]]], None],
        on_progress: Callable[[set[int]], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._turn_end = turn_end()
        self._now = surroundings.monotonic
        disk = surroundings.disk
        self._on_messages = on_messages
        self._on_progress = on_progress
        self._on_fatal = on_fatal
        self._scheduled = False
        self._stopped = False
        self._rests_until = 0.0
        """When services or journal need a turn, unless something comes in before. The host says itself when it does."""
        self._timer: asyncio.TimerHandle | None = None
        self._rings_at = inf
        """When the timer does: not after the next turn is due, but often before."""
        self._synced_at = self._now()
        """When the journal had something to sync last."""
        self.syncs: list[float] | None = None
        """How long they took, until the node's metrics count them; None if it has none."""
        self.recent_syncs = recent_durations()
        self.recent_lateness = recent_durations()
        """How late the timer rang."""
        members = formation.members_of(node)
        self.machines: dict[int, Machine] = {
            group: MetaMachine(formation.meta(), formation.first_level, surroundings.replay_as_python)
            if group == META_GROUP
            else LockMachine(formation.genesis(group))
            for group in members
        }
        self.journal, recovered = Journal.open(disk, segment_bytes=config.segment_bytes)
        self.host = MultiRaftHost(
            node=node,
            members=members,
            machines=self.machines,
            journal=self.journal,
            recovered=recovered,
            snapshots={group: SnapshotStore(disk, group) for group in members},
            rng=surroundings.rng,
            config=config,
            now=self._now(),
            stopwatch=surroundings.stopwatch,
            fresh=fresh,
        )
        self._levels = {group: machine.level for group, machine in self.machines.items()}
        """Another counts as a change of the group."""
        self.services = {
            group: GroupService(group, self.host.replicas[group], self.machines[group], self.host.propose, stamp)
            for group in members
        }

    def wake(self) -> None:
        """Something came in: run a turn once everything of this round of the loop is in."""
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            self._turn_end.put_off(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        if self._stopped:
            return
        try:
            self._work()
        except BaseException as error:  # noqa: BLE001 - whatever it is, this node must not go on half broken
            self.stop()
            self._on_fatal(error)

    def _work(self) -> None:
        host, journal = self.host, self.journal
        began = now = self._now()
        if not journal.marked and began >= self._synced_at + MARK_AFTER_S:
            # Before the engine's step, which counts every write that is to be synced.
            journal.mark()
        for _ in range(TURNS_MAX):
            host.step(now)
            if host.applied:
                self._hand_out(now)
            # Most groups of a node rest: one look at each says so.
            for service in self.services.values():
                if service.due_at <= now:
                    service.turn(now)
            host.step(now)
            # Followers write while we do: what may leave before our own sync leaves now.
            if messages := host.take_messages():
                self._on_messages(messages)
            if journal.appended > journal.durable:
                began_sync = self._now()
                journal.flush()
                journal.sync()
                now = self._synced_at = self._now()
                self.recent_syncs.append(now - began_sync)
                if self.syncs is not None:
                    self.syncs.append(now - began_sync)
                host.synced(journal.durable, now)
                host.step(now)
                if messages := host.take_messages():
                    self._on_messages(messages)
            if not host.applied or not self._hand_out(now):
                break
            now = self._now()
            if now - began > TURN_S:
                break
        if host.jobs:
            for job in host.take_snapshot_jobs():
                self._write_snapshot(job)
        changed, host.changed = host.changed, set()
        self._on_progress(changed)
        self._rest(changed, now)

    def _hand_out(self, now: float) -> bool:
        """Returns whether a service has more to do now that its entries were applied."""
        more = False
        applied, self.host.applied = self.host.applied, []
        for group, entry in applied:
            more = self.services[group].applied(entry, now) or more
            if self.machines[group].level != self._levels[group]:
                self._levels[group] = self.machines[group].level
                self.host.changed.add(group)
        return more

    def _rest(self, changed: set[int], now: float) -> None:
        """Find out when the next turn is due."""
        at = inf if self.journal.marked else self._synced_at + MARK_AFTER_S
        for service in self.services.values():
            if service.due_at <= now:
                service.rest(now)
            if service.due_at < at:
                at = service.due_at
        for group in changed:
            self.services[group].due_at = at = 0.0
        self._rests_until = at
        self._arm(now)

    def _arm(self, now: float) -> None:
        """A timer that was set for earlier stays as it is: most turns put off the next, and to cancel a timer costs the
        event loop a round of its own."""
        at = min(self.host.wakeup, self._rests_until)
        if at <= now:
            self.wake()
        elif at < self._rings_at:
            if self._timer is not None:
                self._timer.cancel()
            self._rings_at = at
            self._timer = self._loop.call_later(max(at - now, TIMER_MIN_S), self._ring)

    def _ring(self) -> None:
        now = self._now()
        self.recent_lateness.append(max(now - self._rings_at, 0.0))
        self._timer, self._rings_at = None, inf
        # Often that was all.
        self.host.count_time(now)
        self._arm(now)

    def _write_snapshot(self, job: SnapshotJob) -> None:
        if self._stopped:
            return
        try:
            done = job.step(SNAPSHOT_STEP_S)
        except Exception as error:  # noqa: BLE001 - a disk that fails here fails the node
            self.stop()
            self._on_fatal(error)
            return
        if not done:
            self._loop.call_later(SNAPSHOT_PAUSE_S, self._write_snapshot, job)

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def close(self) -> None:
        """Stop, and make durable what was said."""
        self.stop()
        if not self.host.halted:
            self.journal.flush()
            self.journal.sync()
            self.journal.mark()
            self.journal.flush()
            self.journal.sync()
        self.journal.close()


LOG_TAIL_BYTES = 16 << 20
"""Of each group: what is kept behind a snapshot, and how much may follow it. The log is held in memory, and it is all
applied again at a restart, so less than the engine's default serves better."""

CONFIG = ReplicaConfig(kept_tail_bytes=LOG_TAIL_BYTES, snapshot_log_bytes=LOG_TAIL_BYTES)

HANDOVER_S = 1.0
"""Longest time that a node told to stop spends on handing over what it leads."""
HANDOVER_LOOK_S = 0.005

log = logging.getLogger("holdfast.node")


class Node:
    """Create inside a running loop, then :meth:`run`.

    ``listen`` where it is not the formation's address, ``advertise`` where others find it elsewhere than it listens;
    ``tls`` of listener and links.
    """

    def __init__(
        self,
        surroundings: Surroundings,
        listen: str | None = None,
        advertise: str | None = None,
        config: ReplicaConfig = CONFIG,
        tls: Certificates | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._now = surroundings.monotonic
        self._tls = tls
        disk = self._disk = surroundings.disk
        self.formation, self.record = load_directory(disk)
        self.listening = listen or self.record.address
        self.address = advertise or self.listening
        """Where others find it; as given, for a name may be right where the number behind it is not."""
        self._advertised = advertise is not None
        disk.lock()
        number = self.record.node
        has_journal = any(name.startswith("journal") for name in disk.names())
        require_journal(disk, self.formation, number, has_journal=has_journal)
        self._failure: BaseException | None = None
        self._fresh = disk.exists(FRESH_FILE)
        self._stopping = asyncio.Event()
        self._reported_diverged: set[int] = set()
        self._roles: dict[int, GroupRole] = {}
        self._leadership = LeadershipLog(number, self.formation.members_of(number))
        self._meta_changed = asyncio.Event()
        self._clocks = Clocks(surroundings.wall, surroundings.monotonic)
        self.peers = Peers(
            self.formation,
            number,
            tls=tls,
            address_of=self._address_of,
            requires=lambda: self.formation.requires,
            clocks=self._clocks,
            on_connected=self._peer_connected,
            on_disconnected=self._peer_disconnected,
            on_message=self._peer_message,
        )
        self.engine = EngineLoop(
            self.formation,
            number,
            surroundings,
            config=config,
            fresh=self._fresh,
            stamp=self._stamp,
            on_messages=self.peers.send,
            on_progress=self._progress,
            on_fatal=self._fatal,
        )
        note_journal(disk)
        if self.engine.journal.torn is not None:
            log.warning(
                "removed an incomplete record from the end of the journal",
                extra={"torn": str(self.engine.journal.torn)},
            )
        self._reporter = UsageReporter(
            self.engine.machines, self.engine.host.replicas, send=self._send_report, now=self._now
        )
        self.listener = Listener(
            self.formation,
            number,
            self.engine.services,
            clock=self._now,
            tls=tls,
            members=lambda: {record.node for record in self._node_records()},
            on_input=self.engine.wake,
            on_peer=self.peers.accepted,
            on_peer_closed=self.peers.closed,
            status=self.status,
            roles=lambda: list(self._roles.values()),
            greeting=lambda: [] if self._watch is None else self._watch.greeting(),
            on_balancer=self._reporter.begin,
            requires=lambda: self.formation.requires,
            clocks=self._clocks,
            on_level=self._on_level,
        )
        meta = self.engine.machines.get(META_GROUP)
        self._meta = meta if isinstance(meta, MetaMachine) else None
        self._meta_index = 0
        """Up to where the meta group was followed."""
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
            now=self._now,
        )

    def _send_report(self, report: Report) -> bool:
        heard = self.listener.broadcast(Msg.USE, encode(report), CallerRole.BALANCER)
        if self._balancer is not None and self._balancer.leads:
            self._balancer.report(report)
            heard = True
        return heard

    async def run(self) -> tuple[str, int]:
        """Listen and begin to take part; returns the address."""
        host, port = split_address(self.listening, port_min=0)
        address = await self.listener.listen(host, port)
        self.listening = f"{address[0]}:{address[1]}"
        if port == 0 and not self._advertised:
            self.address = f"{host}:{address[1]}"
        self.peers.start()
        self.engine.wake()
        return address

    def instruments(self) -> Instruments:
        """Begin to measure. The caller closes them."""
        # Imported late: it takes a while, and needs memory, that nodes without metrics can do without.
        from .metrics import NodeMetrics  # noqa: PLC0415

        return NodeMetrics(
            self.engine, self._leadership, self._clocks, self._tls, lambda: self.listener.tenant_ids
        ).instruments

    def heed_signals(self) -> None:
        """From now on TERM and INT end :meth:`serve`; before anybody is told that this process is there."""
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._stopping.set)

    async def serve(self) -> None:
        """Until it is told to stop, or a failure; raises what failed."""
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
            known=lambda: self._address_of(self.record.node) if META_GROUP in self.engine.machines else None,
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
        """A planned stop is no failure that others first have to notice."""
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
        await self.peers.close()
        await self.listener.close()
        self.engine.close()

    # Levels.

    def _stamp(self) -> int:
        unix_s = self._clocks.unix_s()
        stamp = stamp_of(unix_s)
        if not stamp:
            log.error("clocks of most nodes are wrong; fencing tokens not advanced", extra={"unix_s": unix_s})
        return stamp

    def _on_level(self, kind: int, group: int, level: int, told: Told) -> None:
        """What a router asks in the course of an upgrade."""
        service = self.engine.services.get(group)
        if not OLDEST <= level <= NEWEST:
            told(Refusal(Code.INVALID, f"node {self.record.node} knows levels {OLDEST} to {NEWEST}, not {level}"))
        elif kind == Msg.REQUIRE:
            told(self._require(level))
        elif service is None:
            told(Refusal(Code.NO_SUCH_GROUP, f"group {group} has no replica here"))
        elif level > self.formation.requires:
            told(Refusal(Code.CONFLICT, f"node {self.record.node} does not require level {level} yet"))
        else:
            service.rise(level, told)

    def _require(self, level: int) -> Refusal | None:
        """From here on releases that do not know ``level`` neither start here nor are welcomed."""
        older = self.listener.older_than(level)
        if older:
            return Refusal(Code.CONFLICT, f"{older[0]} does not know level {level}: install this release there first")
        if level > self.formation.requires:
            after = requiring(self.formation, level)
            try:
                renew_formation(self._disk, after)
            except DiskError as error:
                return Refusal(Code.UNAVAILABLE, f"node {self.record.node} cannot write the level to its disk: {error}")
            self.formation = after
            log.info("an upgrade has begun", extra={"level": level})
        return None

    # Between engine and sockets.

    def _peer_connected(self, peer: int) -> None:
        self.engine.host.connected(peer, self._now())
        self.engine.wake()

    def _peer_disconnected(self, peer: int) -> None:
        self.engine.host.disconnected(peer, self._now())
        self.engine.wake()

    def _peer_message(self, peer: int, _group: int, _request: int, body: bytes) -> None:
        try:
            if self.engine.host.receive(peer, body, self._now()):
                self.engine.wake()
        except Exception as error:  # noqa: BLE001 - the engine has halted: say why and stop
            self._fatal(error)

    def _progress(self, changed: set[int]) -> None:
        self.listener.answer()
        if changed:
            self._report_changes(changed)
        if self._meta is not None and (self._meta.applied_index != self._meta_index or META_GROUP in changed):
            self._follow_meta(self._meta)
        if self._fresh and all(replica.may_vote for replica in self.engine.host.replicas.values()):
            self._fresh = False
            note_caught_up(self._disk)
            log.info("this replacement has caught up and takes part in elections")
        if any(self._reporter.noteworthy):
            self._reporter.after_turn()

    def _report_changes(self, changed: set[int]) -> None:
        """Tell others what is new of these groups."""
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
        """The meta group has applied something here, or its replica has changed."""
        self._meta_index = meta.applied_index
        if self._watch is not None and self._watch.after_turn():
            self._meta_changed.set()
        if self._balancer is not None:
            self._balancer.after_turn()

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

    # What others ask.

    def _address_of(self, peer: int) -> str:
        return next(record.address for record in self._node_records() if record.node == peer)

    def _node_records(self) -> tuple[NodeRecord, ...]:
        return self.formation.nodes if self._meta is None else self._meta.nodes

    def _meta_members(self) -> dict[int, str]:
        members = next(record.members for record in self.formation.groups if record.group == META_GROUP)
        return {m: self.listening if m == self.record.node else self._address_of(m) for m in members}

    def status(self, tenants: list[int]) -> dict[str, object]:
        """With what each of ``tenants`` uses in the groups of this node. Without tenants, with its health instead:
        routers ask for usage all the time, and need no more."""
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
        files = self._tls.files.certificates if self._tls is not None else ()
        return {
            "sync_ms": percentiles_ms(self.engine.recent_syncs),
            "loop_late_ms": percentiles_ms(self.engine.recent_lateness),
            "clock_ahead_s": round(self._clocks.ahead_s(), 3),
            "certificates": {str(file): end.timestamp() for file, end in certificate_ends(files)},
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
    return {
        "event": "listening",
        "node": node.record.node,
        "address": node.listening,
        "advertised": node.address,
        "compiled": is_extension("holdfast_shard.machine.lock_table"),
        "pid": os.getpid(),
    }
