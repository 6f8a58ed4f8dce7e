"""Opens the history file, keeps it within its size, and copes with a full disk, damage and newer formats."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from holdfast_common.protocol.history import LOW_DISK
from holdfast_common.protocol.limits import HISTORY_BYTES_MIN, HISTORY_FREE_BYTES

from . import retention
from .channel import CORRUPT_FILE, FILE, FILES, SALVAGE_FILE, WAL_FILE
from .integrity import Damaged
from .salvage import Salvage
from .schema import CHECKSUMS, FORMAT, PAGE_BYTES, SCHEMA, SQLITE_MIN
from .writer import Writer

RESERVE_BYTES_MAX: Final = 32 << 20
"""The part of the size that is left for the write-ahead log and the next write. It is at most a quarter."""
CHECKPOINT_S: Final = 600.0
"""The longest time for which changes are only in the write-ahead log. A checkpoint is the only regular sync."""
SHRINK_STEPS_MAX: Final = 20
"""The number of transactions with which the file shrinks between two requests."""
PAGES_PER_STEP: Final = 512
REFILL_MS: Final = 30_000
"""The time after a salvage within which all routers have probed the recorders, and so prefer a complete one."""

_DAMAGE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CONSTRAINT)
_DAMAGE_TEXTS: Final = ("no such table", "no such column", "already exists", "unsupported file format", "to UTF-8")
"""The words that show damage in errors without a code of their own."""
_INVALID_VALUE: Final = (Damaged, msgspec.DecodeError, UnicodeDecodeError, TypeError)
"""The errors that a damaged value causes. SQLite has no checksums, so one wrong byte can turn a number into NULL."""


class Unusable(Exception):
    """The file cannot be used at present."""


class HistoryFile:
    """The files of one recorder. ``warn`` receives each new problem once."""

    def __init__(self, directory: Path, size_bytes: int, warn: Callable[[str], None]) -> None:
        self._directory = directory
        self._size_bytes = self._room_bytes = size_bytes
        self._warn = warn
        self._problem = ""
        self._writer: Writer | None = None
        self._checkpoint_due_s = time.monotonic() + CHECKPOINT_S
        self._salvage: Salvage | None = None
        self._refill_ms = range(0)
        self.is_sole_copy = False
        self.now_ms = 0

    @property
    def is_refilling(self) -> bool:
        """Whether a router may not know yet that the file has lost rows which other recorders have."""
        return self.now_ms in self._refill_ms

    @contextmanager
    def use(self) -> Iterator[Writer]:
        """Open the file if necessary, and run a transaction. Raise :class:`Unusable` if it has had no effect."""
        with self._handling_errors():
            writer = self._writer or self._open()
            with writer.db:
                yield writer

    def maintain(self) -> None:
        """Shrink the file to its size, or further if the node needs the space. Raise :class:`Unusable`."""
        with self._handling_errors():
            if not (self._directory / FILE).exists():
                self.close()  # The operator may have deleted it.
            self._check_room()
            db = (self._writer or self._open()).db
            for _ in range(SHRINK_STEPS_MAX):
                if self._size_of(WAL_FILE) > self._reserve_bytes // 4 or time.monotonic() > self._checkpoint_due_s:
                    self._checkpoint(db)
                if not self._shrink(db):
                    break

    def _checkpoint(self, db: sqlite3.Connection) -> None:
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        self._checkpoint_due_s = time.monotonic() + CHECKPOINT_S

    @property
    def _reserve_bytes(self) -> int:
        return min(self._room_bytes // 4, RESERVE_BYTES_MAX)

    def _shrink(self, db: sqlite3.Connection) -> bool:
        """Evict some rows and release some free pages if the file is too large. Return whether it was."""
        limit_bytes = self._room_bytes - self._reserve_bytes
        surplus_pages = _pragma(db, "page_count") - limit_bytes // PAGE_BYTES
        with db:
            has_evicted = retention.evict(db, limit_bytes, is_full=surplus_pages > _pragma(db, "freelist_count"))
        if surplus_pages > 0:
            db.executescript(f"PRAGMA incremental_vacuum({min(surplus_pages, PAGES_PER_STEP)})")
        if self._size_of(FILE) > self._room_bytes:
            self._checkpoint(db)
        return has_evicted or surplus_pages > 0

    def _check_room(self) -> None:
        """Compute how large the files may be. If the node needs all of their space, delete them."""
        disk = os.statvfs(self._directory)
        if not disk.f_blocks:
            return  # The file system does not report its size.
        spare_bytes = disk.f_bavail * disk.f_frsize - HISTORY_FREE_BYTES
        if spare_bytes < 0:
            self._stop_salvage()
            self._delete(CORRUPT_FILE, SALVAGE_FILE)
        self._room_bytes = min(self._size_bytes, spare_bytes + self._size_of(FILE) + self._size_of(WAL_FILE))
        if self._room_bytes < HISTORY_BYTES_MIN:
            self.erase()
            raise Unusable(LOW_DISK)

    def _size_of(self, name: str) -> int:
        try:
            return (self._directory / name).stat().st_size
        except FileNotFoundError:
            return 0

    def _open(self) -> Writer:
        if sqlite3.sqlite_version_info < SQLITE_MIN:
            raise Unusable("SQLite must be {}.{} or later, got {}".format(*SQLITE_MIN, sqlite3.sqlite_version))
        self._check_room()
        if not self._size_of(FILE):
            (self._directory / WAL_FILE).unlink(missing_ok=True)
        db = sqlite3.connect(self._directory.absolute() / FILE, timeout=0)
        writer = Writer(db)
        try:
            self._prepare(db)
            if self._size_of(SALVAGE_FILE):
                self._continue_salvage(writer)
        except BaseException:
            db.close()
            raise
        self._writer, self._problem = writer, ""
        return writer

    def _continue_salvage(self, writer: Writer) -> None:
        """Move some rows out of the damaged file. Raise :class:`Unusable` if more remain."""
        path = self._directory / SALVAGE_FILE
        self._salvage = self._salvage or Salvage(path, self.now_ms, is_sole_copy=self.is_sole_copy)
        with writer.db:
            is_done = self._salvage.advance(writer)
        self._checkpoint(writer.db)
        if not is_done:
            raise Unusable(f"{FILE} was damaged, and its intact rows are being moved to a new file")
        if self._salvage.is_sole_copy:
            path.replace(self._directory / CORRUPT_FILE)
        else:
            path.unlink()
            self._refill_ms = range(self.now_ms - REFILL_MS, self.now_ms + REFILL_MS)  # The clock may step back.
        self._stop_salvage()

    def _stop_salvage(self) -> None:
        salvage, self._salvage = self._salvage, None
        if salvage is not None:
            salvage.close()

    def _prepare(self, db: sqlite3.Connection) -> None:
        # The exclusive lock needs no shared memory, and keeps out a recorder that has hung on the disk.
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        version = _pragma(db, "user_version")
        if version > FORMAT:
            raise Unusable(f"{FILE} has format {version}, but this release knows only {FORMAT}: upgrade, or delete it")
        if version < FORMAT:
            db.executescript(f"PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY; {SCHEMA}")
        db.executescript(
            "PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0; PRAGMA recursive_triggers = ON;"
            "PRAGMA temp_store = MEMORY; PRAGMA cache_size = -8192; PRAGMA secure_delete = FAST;"
            f"BEGIN; {CHECKSUMS} COMMIT"
        )

    @contextmanager
    def _handling_errors(self) -> Iterator[None]:
        try:
            yield
        except (Unusable, OSError, sqlite3.Error, *_INVALID_VALUE) as error:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
                raise TimeoutError from None
            problem = self._recover(error)
            if problem != self._problem:
                self._problem = problem
                self._warn(problem)
            raise Unusable(problem) from None

    def _recover(self, error: Exception) -> str:
        """Prepare a fresh start after an error, and return its description."""
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        self.close()
        if isinstance(error, Unusable):
            return str(error)
        self._stop_salvage()  # Its last step was rolled back, so it must start again.
        if code == sqlite3.SQLITE_FULL:
            self.erase()
            return f"the disk is full, so {FILE} was deleted"
        is_invalid = isinstance(error, _INVALID_VALUE)
        if not (is_invalid or code in _DAMAGE_CODES or any(text in str(error) for text in _DAMAGE_TEXTS)):
            return f"{FILE} cannot be used: {error}"
        with suppress(OSError):
            (self._directory / FILE).replace(self._directory / SALVAGE_FILE)
        self._delete(FILE, WAL_FILE)
        return f"{FILE} is damaged and will be {f'kept as {CORRUPT_FILE}' if self.is_sole_copy else 'deleted'}: {error}"

    def erase(self) -> None:
        self.close()
        self._stop_salvage()
        self._delete(*FILES)

    def _delete(self, *names: str) -> None:
        for name in names:
            with suppress(OSError):
                (self._directory / name).unlink()

    def close(self) -> None:
        """Close the file. The next use has a new writer, because the file may have lost changes of this one."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.db.close()


def _pragma(db: sqlite3.Connection, name: str) -> int:
    return int(db.execute(f"PRAGMA {name}").fetchone()[0])
