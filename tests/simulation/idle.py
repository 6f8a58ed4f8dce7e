"""Checks that a lock that is held but unused is released in time.

With one-hour leases, an abandoned lock would block its name for longer than any run. An operator therefore breaks the
locks whose holder has died or never received the grant. Every other hold must have a holder that relies on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from holdfast_common.protocol.frames import Reason
from holdfast_shard.machine.handlers.release import _AWAITING_RENEWER
from holdfast_shard.machine.table.rows import DelegatedHold
from tests.simulation.entries import who_of
from tests.simulation.failures import NoProgress
from tests.simulation.release_plans import PREFIX

if TYPE_CHECKING:
    from holdfast_shard.machine.table.rows import Hold
    from tests.simulation.logs import Logs
    from tests.simulation.processes import Machine, NodeMachine
    from tests.simulation.watch import Ask, Watch

LOOK_S = 0.5
IDLE_S = 8.0
"""The time for which a lock may stay unused while no fault is active, regardless of its TTL."""
LEFT_S = 2.0
"""The time after which the operator breaks an abandoned lock."""


class Idle:
    def __init__(self, watch: Watch, logs: Logs, nodes: Sequence[NodeMachine], routers: Sequence[Machine]) -> None:
        self._watch = watch
        self._logs = logs
        self._nodes = nodes
        self._routers = routers
        self._since: dict[tuple[str, int], float] = {}
        """The time for which each hold has been unused, by name and token."""
        self._left: dict[tuple[str, int], float] = {}
        """The time for which each abandoned hold has been unused, by name and token."""

    def start(self) -> None:
        self._watch.world.at(LOOK_S, self._look)

    def left(self) -> list[tuple[str, int]]:
        """Return the (name, token) of each hold that the operator should break now, and stop counting its holder."""
        left = [place for place, unused_s in self._left.items() if unused_s >= LEFT_S]
        left = [(name, token) for name, token in left if not name.startswith(PREFIX)]
        for hold in self._logs.holds():
            if (hold.lock.name, hold.token) in left:
                for ask in self._watch.asks_of(hold.lock.name, who_of(hold)):
                    ask.given_up = True
        return left

    def _look(self) -> None:
        world = self._watch.world
        world.at(world.now + LOOK_S, self._look)
        before, self._since = self._since, {}
        left, self._left = self._left, {}
        passed_s = LOOK_S if self._calm else 0.0
        for hold in self._logs.holds():
            if isinstance(hold, DelegatedHold):
                # Who uses it nobody but its client knows, which was asked, and is gone.
                if hold.recall_deadline and self._watch.surely_held(hold.lock.name) is None:
                    place = hold.lock.name, hold.last_token
                    self._left[place] = left.get(place, 0.0) + LOOK_S
                continue
            place, who = (hold.lock.name, hold.token), who_of(hold)
            asks = self._watch.asks_of(hold.lock.name, who)
            # Of tasks that share a lock object it is not known here which one the hold belongs to.
            why = self._why_idle(asks[0], hold) if len(asks) == 1 else None
            if why is not None:
                idle_s = self._since[place] = before.get(place, 0.0) + passed_s
                if idle_s > IDLE_S:
                    text = f"{place[0]} (token {place[1]}) was idle for {idle_s:g} s: {why}"
                    self._watch.world.violate(NoProgress("a free lock is granted", text))
            elif not any(ask.believed for ask in asks) and (asks or self._watch.has_died(who)):
                self._left[place] = left.get(place, 0.0) + LOOK_S

    @property
    def _calm(self) -> bool:
        """Whether all servers are running and reachable, and no disk is slow. Connections may still break."""
        now = self._watch.world.now
        is_troubled = self._watch.world.network.troubled or any(node.sync_s for node in self._nodes)
        return not is_troubled and all(
            server.process is not None and server.process.alive and server.process.paused_until < now
            for server in (*self._nodes, *self._routers)
        )

    def _why_idle(self, ask: Ask, hold: Hold) -> str | None:
        """Return why the hold is unused, or None if it is in use or no running client can release it."""
        if not ask.process.alive or ask.process.paused_until > self._watch.world.now:
            return None
        if hold.renewer is not None and hold.revocation is not None and hold.revocation.reason == Reason.RELEASED:
            return None  # its program has let go of it, and may wait for it again; the agent that had it may be dead
        if ask.open:
            return f"{ask.who} has not been told"
        if self._watch.is_void(ask.lock.name, ask.who):
            return f"{ask.who} does not want it"
        if hold.renewer == _AWAITING_RENEWER and not ask.believed:
            return None  # The next agent cannot take over a lock that was revoked before its reclaim.
        if hold.revocation is not None and ask.is_told and not ask.runs_out:
            return f"{ask.who} has lost it and {'believes in it' if ask.believed else 'does not let go'}"
        return None
