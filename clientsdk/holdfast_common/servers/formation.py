"""Reads the cluster id, secret, nodes and groups from a formation file. Nodes store further fields in that file."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.messages import GroupRecord, NodeRecord
from holdfast_common.protocol.redact import redacted_repr
from holdfast_common.protocol.security.cluster_names import parse_cluster_name
from holdfast_common.protocol.text.addresses import split_address

_TEMPORARY_ERRNOS: Final = frozenset(
    {errno.EIO, errno.ENXIO, errno.ENODEV, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.ENOMEM, errno.ENFILE}
)


class FormationError(Exception):
    """A formation file or data directory is unusable. The message says how to fix it."""


class ReadFailed(FormationError):
    """The disk or the machine has failed. The file may be intact, so a restart may help."""


def raise_if_temporary(error: Exception, path: object) -> None:
    """Raise :class:`ReadFailed` if the error or its cause says nothing about the contents of ``path``."""
    cause = error.__cause__ or error
    if isinstance(cause, OSError) and cause.errno in _TEMPORARY_ERRNOS:
        raise ReadFailed(f"cannot access {path}: {cause.strerror}; check the disk and the kernel's log") from None


class _Named(msgspec.Struct, frozen=True, kw_only=True):
    """A base class, so that the optional field does not come before the required fields of subclasses."""

    chosen_name: str | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="name")
    """The name that the operator chose. The file omits it if there is none."""


class FormationFile(_Named, frozen=True):
    """The part of ``formation.json`` that a router reads. The router gets everything else from the meta group."""

    cluster: str
    secret: str
    nodes: tuple[NodeRecord, ...]
    groups: tuple[GroupRecord, ...]

    @property
    def name(self) -> str:
        """The name in the cluster's certificates and join tokens."""
        return self.chosen_name or self.cluster

    def __repr__(self) -> str:
        return redacted_repr(self, "secret")

    def check(self) -> None:
        """Raise ``ValueError`` if the fields are inconsistent, so that code that reads a formation can rely on it."""
        if not self.cluster or not self.secret:
            raise ValueError("the cluster has no id or no secret")
        if self.chosen_name and parse_cluster_name(self.chosen_name) != self.chosen_name:
            raise ValueError(f"the name must be in lower case, got {self.chosen_name!r}")
        if not self.nodes:
            raise ValueError("the list of nodes is empty")
        if min(record.node for record in self.nodes) < 1:
            raise ValueError("node numbers must be at least 1")
        check_unique("node", [record.node for record in self.nodes])
        check_unique("address", [record.address for record in self.nodes])
        for node in self.nodes:
            split_address(node.address)
            if not node.identity:
                raise ValueError(f"node {node.node} has no identity")


def check_unique(label: str, values: Sequence[object]) -> None:
    if len(set(values)) != len(values):
        raise ValueError(f"the same {label} appears twice")


File = TypeVar("File", bound=FormationFile)


def read_formation(path: Path) -> FormationFile:
    """Read and validate a formation file. Raises :class:`FormationError`."""
    try:
        raw = path.read_bytes()
    except OSError as error:
        raise_if_temporary(error, path)
        raise unreadable_error(str(path), error.strerror or str(error)) from None
    return decode_formation(raw, str(path), FormationFile)


def unreadable_error(path: str, reason: str) -> FormationError:
    return FormationError(
        f"cannot read {path}: {reason}; check the path and its permissions or, if you have no cluster yet, "
        "found one with 'holdfast init' (docs/operations/deploy.md)"
    )


def decode_formation(raw: bytes, path: str, kind: type[File]) -> File:
    """Decode and validate a formation. ``path`` names the file in the message of a :class:`FormationError`."""
    try:
        formation = msgspec.json.decode(raw, type=kind)
    except DECODE_ERRORS as error:
        raise FormationError(f"{path} is not a formation file ({error}); restore it from another node's copy") from None
    try:
        formation.check()
    except ValueError as error:
        raise FormationError(f"{path} is damaged ({error}); restore it from another node's copy") from None
    return formation
