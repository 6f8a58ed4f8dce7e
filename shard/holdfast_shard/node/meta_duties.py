"""The work that a node does only while it has a replica of the meta group."""

from __future__ import annotations

from collections.abc import Callable

from holdfast_common.protocol.security.tls import Certificates

from ..formation import Formation
from ..machine import META_GROUP, MetaMachine
from ..raft.disk import Disk
from .cluster.known_tokens import KnownTokens
from .cluster.members import Members
from .control.controller import Controller
from .disk_threads import DiskThread
from .engine_loop import EngineLoop
from .environment import Clocks
from .listener import Listener
from .meta_group import AuditFile, MetaPublisher
from .quotas import QuotaBalancer


class MetaDuties:
    """Passes on the meta group's state and, while this node leads the group, runs the balancer and the controller.

    Create it only once the replica has state. Until then its machine holds the genesis, whose API keys may have been
    revoked long ago. ``on_leading`` is called when the balancer becomes active and needs usage reports.
    """

    def __init__(
        self,
        formation: Formation,
        node: int,
        engine: EngineLoop,
        *,
        disk: Disk,
        audit: AuditFile,
        tls: Certificates | None,
        members: Members,
        listener: Listener,
        controller: Controller,
        on_leading: Callable[[], None],
        now: Callable[[], float],
        clocks: Clocks | None = None,
        thread: DiskThread | None = None,
    ) -> None:
        machine, replica = engine.machines[META_GROUP], engine.host.replicas[META_GROUP]
        assert isinstance(machine, MetaMachine)
        self.machine = machine
        self._members = members
        self._controller = controller
        self._index = 0
        """The last index that :meth:`after_turn` has processed."""
        self.tokens = KnownTokens(machine, disk, thread)
        self.publisher = MetaPublisher(
            machine,
            replica,
            audit,
            broadcast=listener.broadcast,
            routers=lambda: listener.routers,
            clocks=clocks,
        )
        self.balancer = QuotaBalancer(
            formation,
            node,
            machine,
            replica,
            engine.services,
            tls=tls,
            members=members,
            on_input=engine.wake,
            stamp=engine.current_stamp,
            on_leading=on_leading,
            on_link=controller.on_connected,
            now=now,
        )
        self._update_members()

    @property
    def addresses(self) -> dict[int, str]:
        """The address of each node according to this replica."""
        return {record.node: record.address for record in self.machine.nodes}

    def after_turn(self, *, has_changed: bool) -> bool:
        """Pass on what a turn has changed. ``has_changed`` says whether the replica's role or leader has changed.

        Return whether the cluster record has changed.
        """
        if self.machine.applied_index == self._index and not has_changed:
            return False
        self._index = self.machine.applied_index
        record_changed = self.publisher.after_turn()
        if record_changed:
            self.tokens.update()
            self._update_members()
        self.balancer.after_turn()
        self._controller.on_meta_state(self.machine if self.balancer.is_leader else None)
        return record_changed

    def _update_members(self) -> None:
        self._members.merge_record(self.addresses, self.machine.version, self.machine.layout)

    def close(self) -> None:
        self.tokens.close()
        self.publisher.close()
        self.balancer.close()
        self._controller.on_meta_state(None)
