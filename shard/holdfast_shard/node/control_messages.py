"""The bodies of the messages between the controller and the nodes. None of them is stored."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from holdfast.protocol.frames import decoder

from ..raft.voters import VoterList

Reason = Literal["balance", "slow", "membership", "zone"]


class ReplicaReport(msgspec.Struct, frozen=True):
    group: int
    term: int
    commit: int
    applied: int
    votes: bool = True
    leads: bool = False
    """Whether the replica is the leader and serves requests."""
    streaming: tuple[int, ...] = ()
    """The followers whose logs match this leader's, so that they need neither a probe nor a snapshot."""
    config_index: int = 0
    """The index of the newest CONFIG entry in the log, which may not be committed."""
    committed: VoterList | None = None
    """The newest CONFIG entry that is committed and on this node's disk, or None if the replica has no state."""
    learners: dict[int, bool] = {}
    """For each learner of this leader, whether it has caught up."""


class NodeReport(msgspec.Struct, frozen=True):
    """A node's response to SURVEY."""

    replicas: tuple[ReplicaReport, ...]
    connected_s: dict[int, float]
    """How long each connected peer has been connected."""
    sync_s: float | None = None
    """The median of the recent sync times, or None if there are too few."""
    late_s: float | None = None
    """The same for the lateness of the event loop."""
    keeps_leaders: bool = False
    """Whether the node takes no part in transfers for balance or because of a slow node."""
    layout_version: int = 0
    """The version of the layout that the node has synced to disk and acted on."""
    zone: str = ""


class Transfer(msgspec.Struct, frozen=True):
    """The step in which ``source`` hands a group over. It is void unless ``source`` still leads it in ``term``."""

    group: int
    term: int
    source: int
    target: int
    reason: Reason


class Configure(msgspec.Struct, frozen=True):
    """The step in which the leader of a group appends a CONFIG entry, if its newest one is at ``present_index``."""

    group: int
    present_index: int
    voters: tuple[int, ...]
    version: int
    """The version of the layout on which the step was planned."""


class History(msgspec.Struct, frozen=True):
    """The recent decisions that restrict the next ones. Every node keeps a copy for the next controller."""

    slow_s: dict[int, float] = {}
    """The seconds since each node was last slow."""
    moved_s: dict[int, float] = {}
    """The seconds since each group was last moved for balance."""


class Steps(msgspec.Struct, frozen=True):
    """The result of one round of the controller, which it sends to every node."""

    transfers: tuple[Transfer, ...] = ()
    slow: dict[int, str] = {}
    """The nodes that are slow now, each with the measurement that shows it."""
    waiting: tuple[str, ...] = ()
    """A change that the controller cannot make yet, and the reason."""
    history: History = History()
    """The history, including this round."""
    learners: dict[int, tuple[int, ...]] = {}
    """The learners that the leader of each of these groups should have from now on. Other groups keep theirs."""
    configures: tuple[Configure, ...] = ()


decode_node_report: Final = decoder(NodeReport)
decode_steps: Final = decoder(Steps)
