"""The record of a founding. It is stored before any node sees the formation, and never changes afterwards."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Protocol

import msgspec

from holdfast_common.protocol.durable import full_sync
from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.levels import NEWEST
from holdfast_shard.formation import Formation

from .errors import RecordUnusable


class RestoreTerms(msgspec.Struct, frozen=True):
    """The inputs that, with the formation, determine the first snapshots of a restored cluster."""

    backup_checksum: str
    closed_ms: int
    rerun_windows: bool
    now_ms: int


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    cluster: str
    api_key: str = ""
    """The key of the default tenant. A restored cluster has the keys of its backup instead."""
    operator_key: str = ""
    addresses: tuple[str, ...]
    """The addresses at which the founders were asked, in the order of the formation's nodes."""
    restore: RestoreTerms | None = None
    formation: Formation

    def __repr__(self) -> str:
        return f"Record({self.cluster!r})"


class RecordStore(Protocol):
    """A place for one record. Its methods raise :class:`RecordUnusable`."""

    @property
    def place(self) -> str:
        """The name of the place for use in messages."""

    def read(self) -> bytes | None:
        """Return the record, which must be durable by then, or None if there is none."""

    def create(self, data: bytes) -> None:
        """Store a record whole or not at all. Do nothing if there already is one."""


def encode_record(record: Record) -> bytes:
    return msgspec.json.format(msgspec.json.encode(record), indent=1) + b"\n"


def load_record(store: RecordStore) -> Record | None:
    """Return the stored record, or None if there is none. Raises :class:`RecordUnusable`."""
    if (data := store.read()) is None:
        return None
    try:
        record = msgspec.json.decode(data, type=Record)
        record.formation.check()
        if len(record.addresses) != len(record.formation.nodes):
            raise ValueError("it must have one address for each node")
    except (ValueError, *DECODE_ERRORS) as error:
        raise RecordUnusable(
            f"{store.place} exists, but is not a record of 'holdfast init' ({error}): choose another name"
        ) from None
    if record.formation.requires > NEWEST:
        raise RecordUnusable(f"{store.place} was written by a newer release: use that release")
    return record


class RecordFile:
    """A record in a file that only its owner can read."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.place = str(path)

    def read(self) -> bytes | None:
        try:
            if not os.path.lexists(self._path):
                return None
            data = self._path.read_bytes()
            # The process that created the file may have been killed before it could sync the name.
            directory = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY)
            try:
                full_sync(directory)
            finally:
                os.close(directory)
        except OSError as error:
            raise RecordUnusable(f"cannot read {self.place}: {error.strerror}") from None
        return data

    def create(self, data: bytes) -> None:
        # A link gives the complete file its name, and fails if the name is taken. A rename would replace that file.
        try:
            with tempfile.NamedTemporaryFile(dir=self._path.parent, prefix=f".{self._path.name}.") as draft:
                draft.write(data)
                draft.flush()
                full_sync(draft.fileno())
                os.link(draft.name, self._path)
        except FileExistsError:
            pass
        except OSError as error:
            raise RecordUnusable(
                f"cannot create {self.place}: {error.strerror}. No node was changed: choose another path with --out"
            ) from None
