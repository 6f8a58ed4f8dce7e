"""The loop that drives a node's Raft engine, journal and state machines.

The engine, the journal and the sockets share one event loop. The journal is synced inline, because on the disks that
were measured a sync costs less than waking a thread (``docs/internals/adr/0003-sync-inline-or-thread.md``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from holdfast.protocol.stream import turn_end
from holdfast.servers.telemetry.histogram import Durations, recent_durations

from ..formation import (
    Formation,
)
from ..machine import META_GROUP, LockMachine, Machine, MetaMachine
from ..raft import MultiRaftHost, ReplicaConfig, SnapshotJob
from ..raft.journal import Journal
from ..raft.snapshots import SnapshotStore
from .environment import NodeEnvironment
from .service import GroupService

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
        surroundings: NodeEnvironment,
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
        self.syncs = Durations()
        """The histogram of how long each journal flush and sync took."""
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
                self.syncs.add(now - began_sync)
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
        changed = host.take_changed()
        self._on_progress(changed)
        self._rest(changed, now)

    def _hand_out(self, now: float) -> bool:
        """Returns whether a service has more to do now that its entries were applied."""
        more = False
        for group, entry in self.host.take_applied():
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
