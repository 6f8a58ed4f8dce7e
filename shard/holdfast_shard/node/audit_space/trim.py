"""Drops the largest writers' oldest records: ``python -m holdfast_shard.node.audit_space.trim NODE_PID DIRECTORY``.

This reads gigabytes, so it is a process of its own: a thread would compete with the node's event loop for the GIL. The
node appends nothing meanwhile. Each file is replaced atomically, and still accounts for every sequence number that it
had, so a crash needs no recovery. The process prints a JSON object with the fields for the node's log.

The acting tenants with the fewest bytes keep all their records, as many tenants as fit into half of the room. The
others keep their newest records, in an eighth of the room. The operator counts as one tenant. New records wait in the
cluster until the trimming has ended.
"""

from __future__ import annotations

import contextlib
import gzip
import os
import shutil
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from io import BufferedIOBase, BytesIO
from pathlib import Path
from typing import Final

import msgspec

from holdfast_common.protocol.durable import full_sync
from holdfast_shard.recorder.launch import raise_oom_score

from .room import AUDIT_FILE, DRAFT_FILE, audit_files, room

LINE_BYTES_MAX: Final = 1 << 16
GAP_LINE_BYTES: Final = 64
"""The size that a record counts for beside its own, because keeping it may divide one gap into two."""
BLOCK_BYTES: Final = 1 << 16
SYNC_BYTES: Final = 8 << 20
"""The most unsynced data in a copy, so that the journal's syncs never queue behind much of it."""
FREE_STEP_BYTES: Final = 64 << 20
END_BYTES: Final = 32 << 20
"""The part of the file that is trimmed in place, and therefore the most that is in memory."""
WRITERS_LOGGED: Final = 5


class _Actor(msgspec.Struct, gc=False):
    tenant: str


class _Line(msgspec.Struct, gc=False, omit_defaults=True):
    """A record, which has an ``actor``, or a gap. ``dropped`` counts the gap's records that gave way."""

    seq: int
    actor: _Actor | None = None
    missing: tuple[int, int] | None = None
    dropped: int = 0


_decode_line = msgspec.json.Decoder(_Line).decode


class _Run(msgspec.Struct, gc=False):
    """``count`` consecutive records of one writer, from the sequence number ``first`` to ``last``.

    Without a writer, it is a gap in which ``count`` records were dropped, or an invalid line if ``first`` is 0.
    """

    text: bytes
    writer: str | None
    first: int
    last: int
    count: int

    @property
    def size(self) -> int:
        return len(self.text) + self.count * GAP_LINE_BYTES


@dataclass(frozen=True)
class _File:
    path: Path
    first_seq: int
    density: float
    """The bytes on disk for each byte of a line, which is below 1 if the file is compressed."""


class _Interrupted(Exception):
    """A copy cannot replace its file. The node will try again."""


def trim(directory: Path, node_pid: int, dropped: Counter[str]) -> None:
    """Make the audit files fit into their room. Add the number of each writer's dropped records to ``dropped``."""
    paths = audit_files(directory)
    # With so little room, the journal could fill the disk while the files are measured and copied.
    if room(directory) < END_BYTES // 4 and directory / AUDIT_FILE in paths:
        dropped += _trim_end(directory / AUDIT_FILE, room(directory), node_pid)
    usage: dict[str, float] = {}
    files = [file for path in paths if (file := _measure(path, usage))]
    room_bytes = room(directory)  # Measuring takes long, and the journal grows meanwhile.
    excess = excess_bytes(usage, room_bytes)
    for file in sorted(files, key=lambda each: each.first_seq):
        if any(size > 0 for size in excess.values()):
            dropped += _rewrite(file, excess, room_bytes // 8, node_pid)


def _trim_end(path: Path, room_bytes: int, node_pid: int) -> Counter[str]:
    """Free some space at once, for a journal that cannot wait until all files have been read.

    This needs no free space, because it rewrites the end of the file in place. It affects only a writer that has most
    of that part, and too much to be spared. After a crash, the node appends the latest records again from its state.
    """
    dropped: Counter[str] = Counter()
    with path.open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        if file.seek(max(size - END_BYTES, 0)):
            file.readline(LINE_BYTES_MAX)  # Skip to the start of a record.
        start = file.tell()
        for writer, used_bytes in _usage(file)[0].most_common(1):
            # The end shows only recent use, so drop records only of a writer that is certainly the cause.
            if used_bytes > max(room_bytes, (size - start) // 2):
                file.seek(start)
                kept = list(_kept_lines(file, 1, {writer: used_bytes - room_bytes / 8}, dropped))
                _check_node(node_pid)
                file.truncate(file.seek(start))
                file.writelines(kept)
                file.flush()
                full_sync(file.fileno())
    return dropped


def _check_node(node_pid: int) -> None:
    if os.getppid() != node_pid:
        raise _Interrupted("the node has stopped, and its successor may append to the file")


def excess_bytes(usage: dict[str, float], room_bytes: int) -> dict[str, float]:
    """Return the bytes that each writer must give up.

    The smallest writers keep everything, as many as fit into half of the room. The others share an eighth. The rest is
    left for what the journal writes while the files are copied.
    """
    writers = sorted(usage, key=usage.__getitem__, reverse=True)
    left_bytes = room_bytes / 2
    while writers and usage[writers[-1]] <= left_bytes:
        left_bytes -= usage[writers.pop()]
    return {writer: usage[writer] - room_bytes / 8 / len(writers) for writer in writers}


def _measure(path: Path, usage: dict[str, float]) -> _File | None:
    """Add the file's bytes to each writer's ``usage``. Return None if it has no records in a known format."""
    try:
        with path.open("rb") as raw, _coded(path, raw, "rb") as source:
            sizes, first_seq = _usage(source)
            if not sizes:
                return None
            density = raw.tell() / source.tell()
    except (FileNotFoundError, PermissionError, EOFError, gzip.BadGzipFile, zlib.error):
        return None  # For example, logrotate is still compressing it.
    for writer, size in sizes.items():
        usage[writer] = usage.get(writer, 0) + size * density
    return _File(path, first_seq, density)


def _usage(source: BufferedIOBase) -> tuple[Counter[str], int]:
    """Return the bytes of each writer, and the sequence number of the first record."""
    sizes: Counter[str] = Counter()
    first_seq = 0
    for block in _blocks(source):
        for run in _runs(block, lambda _: True):
            if run.writer is not None:
                sizes[run.writer] += run.size
                first_seq = first_seq or run.first
    return sizes, first_seq


def _coded(path: Path, raw: BufferedIOBase, mode: str) -> contextlib.AbstractContextManager[BufferedIOBase]:
    """Return the stream of lines in ``raw``, which has the format of ``path``. Leaving it does not close ``raw``."""
    return gzip.GzipFile("", mode, 6, raw) if path.suffix == ".gz" else contextlib.nullcontext(raw)


def _blocks(source: BufferedIOBase) -> Iterator[bytes]:
    while block := source.read(BLOCK_BYTES):
        yield block + source.readline(LINE_BYTES_MAX)


def _parse(text: bytes) -> _Line | None:
    try:
        return _decode_line(text)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def _runs(block: bytes, may_join: Callable[[_Run], bool]) -> Iterator[_Run]:
    """Yield the block as one run if it has one writer and ``may_join`` agrees, and otherwise yield each line.

    Most blocks of a flood have one writer. Not decoding their lines is several times faster, and the disk is filling.
    """
    texts = BytesIO(block).readlines()
    first, last = _parse(texts[0]), _parse(texts[-1])
    if first is not None and first.actor is not None and last is not None:
        run = _Run(block, first.actor.tenant, first.seq, last.seq, len(texts))
        # A tenant cannot forge this, because the quotation marks within strings are escaped.
        if may_join(run) and block.count(b'"actor":{"tenant":' + msgspec.json.encode(run.writer)) == run.count:
            yield run
            return
    for text in texts:
        line = _parse(text)
        if line is not None and line.actor is not None:
            yield _Run(text, line.actor.tenant, line.seq, line.seq, 1)
        elif line is not None and line.missing is not None:
            yield _Run(text, None, *line.missing, line.dropped)
        else:
            yield _Run(text, None, 0, 0, 0)


def _kept_lines(
    source: BufferedIOBase, density: float, excess: dict[str, float], dropped: Counter[str]
) -> Iterator[bytes]:
    """Yield the lines that stay, and one line for each gap between them. Update ``excess`` and ``dropped``."""

    def has_one_fate(run: _Run) -> bool:
        return run.writer is not None and not 0 < excess.get(run.writer, 0) < run.size * density

    first = last = count = 0
    for block in _blocks(source):
        for run in _runs(block, has_one_fate):
            if run.writer is not None and excess.get(run.writer, 0) > 0:
                excess[run.writer] -= run.size * density
                dropped[run.writer] += run.count
            elif run.writer is not None or not run.first:
                if first:
                    yield _gap_line(first, last, count)
                    first = count = 0
                yield run.text
                continue
            first, last, count = first or run.first, run.last, count + run.count
    if first:
        yield _gap_line(first, last, count)


def _gap_line(first: int, last: int, dropped: int) -> bytes:
    return msgspec.json.encode(_Line(last, missing=(first, last), dropped=dropped)) + b"\n"


def _rewrite(file: _File, excess: dict[str, float], free_bytes_min: int, node_pid: int) -> Counter[str]:
    """Replace the file with a copy that lacks its part of ``excess``. Return the numbers of dropped records."""
    path, draft = file.path, file.path.with_name(DRAFT_FILE)
    is_current = path.name == AUDIT_FILE
    dropped: Counter[str] = Counter()
    with path.open("r+b") if is_current else path.open("rb") as old:
        _check_node(node_pid)
        draft.unlink(missing_ok=True)
        with open(draft, "xb", opener=partial(os.open, mode=0o600)) as new:
            with _coded(path, old, "rb") as source, _coded(path, new, "wb") as target:
                _write(_kept_lines(source, file.density, excess, dropped), target, new, draft, free_bytes_min)
            if not dropped:
                return dropped
            status = os.fstat(old.fileno())
            with contextlib.suppress(PermissionError):  # A collector may read the file through its group.
                os.fchown(new.fileno(), -1, status.st_gid)
                os.fchmod(new.fileno(), status.st_mode & 0o777)
            new.flush()
            full_sync(new.fileno())
        now = path.stat()
        if not os.path.samestat(now, status) or now.st_size != old.tell():
            raise _Interrupted(f"{path} was rotated meanwhile")
        _check_node(node_pid)
        draft.replace(path)
        _sync_directory(path.parent)
        if is_current and status.st_nlink == 1:
            # A collector that keeps the old file open would keep its space. Small steps do not stall the file system.
            for size in reversed(range(0, now.st_size, FREE_STEP_BYTES)):
                os.ftruncate(old.fileno(), size)
    return dropped


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        full_sync(descriptor)
    finally:
        os.close(descriptor)


def _write(
    lines: Iterator[bytes], target: BufferedIOBase, raw: BufferedIOBase, path: Path, free_bytes_min: int
) -> None:
    """Write the lines, but give up before they take the space that the journal needs."""
    check_at, sync_at = 0, SYNC_BYTES
    written = 0
    for text in lines:
        if written >= check_at:
            check_at = written + min(BLOCK_BYTES, free_bytes_min // 2)
            raw.flush()
            if shutil.disk_usage(path).free < free_bytes_min:
                raise _Interrupted("the disk has no room for a trimmed copy")
            if written >= sync_at:
                sync_at += SYNC_BYTES
                full_sync(raw.fileno())
        written += target.write(text)


def main() -> int:
    node_pid, directory = sys.argv[1:]
    raise_oom_score()
    dropped: Counter[str] = Counter()
    why = ""
    try:
        trim(Path(directory), int(node_pid), dropped)
    except (_Interrupted, OSError) as error:
        why = str(error)
    result = {"count": dropped.total(), "tenants": dict(dropped.most_common(WRITERS_LOGGED)), "why": why}
    print(msgspec.json.encode(result).decode())
    return 1 if why else 0


if __name__ == "__main__":
    sys.exit(main())
