"""The bodies of the messages between the controller and the nodes. None of them is stored."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from holdfast.protocol.frames import decoder

Reason = Literal["balance", "slow"]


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
    """Whether the node takes no part in transfers."""


class Transfer(msgspec.Struct, frozen=True):
    """The step in which ``source`` hands a group over. It is void unless ``source`` still leads it in ``term``."""

    group: int
    term: int
    source: int
    target: int
    reason: Reason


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


decode_node_report: Final = decoder(NodeReport)
decode_steps: Final = decoder(Steps)
