"""Reading a formation file: the cluster's id and secret, its nodes and groups. Nodes keep more in it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from holdfast.protocol.addresses import split_address
from holdfast.protocol.frames import UNREADABLE
from holdfast.protocol.messages import GroupRecord, NodeRecord
from holdfast.protocol.redact import redacted


class FormationError(Exception):
    """A formation or a data directory cannot be used; the message says what to do."""


class FormationFile(msgspec.Struct, frozen=True):
    """What a router reads of ``formation.json``; everything else comes by watch from the meta group."""

    cluster: str
    secret: str
    nodes: tuple[NodeRecord, ...]
    groups: tuple[GroupRecord, ...]

    def __repr__(self) -> str:
        return redacted(self, "secret")

    def check(self) -> None:
        """Raises ``ValueError`` when the parts do not fit: whoever has read a formation may rely on it."""
        if not self.cluster or not self.secret:
            raise ValueError("the cluster has no id or no secret")
        if not self.nodes:
            raise ValueError("it names no nodes")
        if min(record.node for record in self.nodes) < 1:
            raise ValueError("nodes are numbered from 1")
        check_unlike("node", [record.node for record in self.nodes])
        check_unlike("address", [record.address for record in self.nodes])
        for node in self.nodes:
            split_address(node.address)
            if not node.identity:
                raise ValueError(f"node {node.node} has no identity")


def check_unlike(what: str, values: Sequence[object]) -> None:
    if len(set(values)) != len(values):
        raise ValueError(f"one {what} appears twice")


File = TypeVar("File", bound=FormationFile)


def read_formation(path: Path) -> FormationFile:
    """Raises :class:`FormationError`."""
    try:
        raw = path.read_bytes()
    except OSError as error:
        raise unreadable(str(path), error.strerror or str(error)) from None
    return decode_formation(raw, str(path), FormationFile)


def unreadable(place: str, why: str) -> FormationError:
    return FormationError(f"cannot read {place}: {why}; form a cluster first (holdfast node form)")


def decode_formation(raw: bytes, place: str, kind: type[File]) -> File:
    """``place`` is what messages call the file. Raises :class:`FormationError`."""
    try:
        formation = msgspec.json.decode(raw, type=kind)
    except UNREADABLE as error:
        raise FormationError(
            f"{place} is not a formation file ({error}); restore it from another node's copy"
        ) from None
    try:
        formation.check()
    except ValueError as error:
        raise FormationError(f"{place} is damaged ({error}); restore it from another node's copy") from None
    return formation
