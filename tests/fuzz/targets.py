"""A fuzz target for each decoder of untrusted bytes. A decoder may raise only its documented errors.

A decoded value is encoded and decoded again and must be unchanged. All targets are deterministic.
"""

from __future__ import annotations

import importlib
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, get_args

import msgspec

from holdfast_cli.commands._tenant_file import TenantFile
from holdfast_common.protocol import changes, frames, layout, messages
from holdfast_common.protocol.admin import requests
from holdfast_common.protocol.errors import BadMessage, InvalidArgument, InvalidLockID, TooLarge
from holdfast_common.protocol.frames import DECODE_ERRORS, QuotaShare, encode
from holdfast_common.protocol.limits import MESSAGE_BYTES_MAX
from holdfast_common.protocol.security.join_tokens import parse_join_token
from holdfast_common.protocol.security.lockid import PREFIX, LockID, parse_lock_id
from holdfast_common.protocol.security.signing import sign
from holdfast_common.protocol.stream import Splitter, pack
from holdfast_common.protocol.text.toml import parse_toml
from holdfast_common.servers.formation import FormationError, FormationFile, decode_formation
from holdfast_shard.formation import Formation
from holdfast_shard.machine import Genesis, LockMachine, MetaMachine, NewerRelease, build_entry
from holdfast_shard.machine.base import parse_entry
from holdfast_shard.node.cluster import founding_messages
from holdfast_shard.node.serving.service import read_group_request
from holdfast_shard.raft import messages as peers
from holdfast_shard.raft.disk_errors import DiskError
from holdfast_shard.raft.recovery import JournalDamaged, Recovery
from holdfast_shard.raft.segments import (
    crc_seed,
    decode_checkpoint,
    encode_checkpoint,
    encode_header,
    highest_synced_write,
    segment_name,
)
from holdfast_shard.raft.snapshots import SnapshotDamaged, SnapshotStore
from tests.fuzz.targets_of_agent import agent_request
from tests.fuzz.targets_of_backups import backup_file, backup_record
from tests.fuzz.targets_of_fronts import grpc_request, http_request, resp_stream, signed_text
from tests.fuzz.targets_of_history import history_cursor, history_file, history_frames, history_request
from tests.fuzz.targets_of_options import size_option, time_option
from tests.fuzz.targets_of_proxies import forwarded_for, proxy_header
from tests.fuzz.targets_of_scripts import lua_script, resp_command, resp_pattern
from tests.shard.machine import invariants
from tests.shard.machine.driver import Op, frame, section
from tests.simulation.disk import SimDisk
from tests.support.tenants import TENANTS

Target = Callable[[bytes], None]

GENESIS: Final = Genesis("cluster", 1, tuple(range(4096)), (QuotaShare(1, 1, 1000, 1000, 1000),))
_NODES: Final = tuple(messages.NodeRecord(node, f"host:{node}", f"identity {node}") for node in (1, 2, 3))
_GROUPS: Final = (messages.GroupRecord(0, (1, 2, 3)), messages.GroupRecord(1, (1,)))
META: Final = messages.MetaRecord(1, "cluster", _NODES, _GROUPS, messages.SlotTable(1, b""), TENANTS)
_LENGTH: Final = struct.Struct("<I")


def _msgpack(decode: Callable[[bytes], Any]) -> Target:
    def target(data: bytes) -> None:
        try:
            found = decode(data)
        except DECODE_ERRORS:
            return
        again = encode(found)
        assert encode(decode(again)) == again

    return target


_MESSAGE_MODULES: Final = (
    *(
        f"holdfast_common.protocol.{name}"
        for name in ("admin.backup", "agent", "changes", "deadlocks", "frames", "messages")
    ),
    *(f"holdfast_common.protocol.{name}" for name in ("history", "records", "relay", "tracing", "usage")),
    *(f"holdfast_shard.machine.meta_state.{name}" for name in ("joins", "layout", "quota_shares", "slot_moves")),
    *(f"holdfast_shard.node.{name}" for name in ("control.messages", "cluster.join_messages")),
    "holdfast_shard.machine.move_records",
    "holdfast_common.servers.tunnels",
    "holdfast_common.servers.address_book",
    "holdfast_common.servers.credentials",
    "holdfast_router.dispatch.decoders",
    "holdfast_router.dispatch.holder_rows",
    "holdfast_router.traces.outliers",
    "holdfast_router.history.episodes",
    "holdfast_router.history.readings",
    "holdfast_shard.machine.meta_state.key_use",
    "holdfast_shard.node.cluster.founding_messages",
    "holdfast_shard.node.control.eligibility",
    "holdfast_shard.recorder.copies",
)
_DECODERS: Final = [
    decode
    for module in _MESSAGE_MODULES
    for decode in vars(importlib.import_module(module)).values()
    if isinstance(getattr(decode, "__self__", None), msgspec.msgpack.Decoder)
]


def any_message(data: bytes) -> None:
    """Pass the bytes to every MessagePack decoder in the modules that define messages."""
    for decode in _DECODERS:
        with suppress(*DECODE_ERRORS):
            decode(data)


def formation_file(data: bytes) -> None:
    for kind in (FormationFile, Formation):
        with suppress(FormationError):
            decode_formation(data, "formation.json", kind)


def join_token(data: bytes) -> None:
    with suppress(InvalidArgument):
        parse_join_token(data.decode("latin-1"))


def tenant_file(data: bytes) -> None:
    try:
        document = parse_toml(data)
    except ValueError:
        return
    TenantFile(document)


def admin_result(data: bytes) -> None:
    """Decode the bytes as the response to each kind of administrative request."""
    for kind in get_args(requests.AdminResult):
        try:
            found = requests.decode_result(data, kind)
        except DECODE_ERRORS:
            continue
        encode(found)


def lock_id(data: bytes) -> None:
    """Parse the bytes as a LockID, and then as the body of a correctly signed LockID."""
    key = b"key"
    for text in (data.decode("latin-1"), PREFIX + sign(key, b"lock id", data)):
        try:
            found = parse_lock_id(text, 1, key)
        except InvalidLockID:
            continue
        assert parse_lock_id(found.text(key), 1, key) == found
        assert isinstance(found, LockID)


def frame_request(data: bytes) -> None:
    """Check that each batch of a group request is either kept or reported as skipped, however late it is processed."""
    try:
        came, senders = read_group_request(None, 1, data, 0.0)
    except (BadMessage, TooLarge):
        return
    for now in (0.001, 5.0, 61.0):
        left = came.without_expired(now)
        kept = frames.decode_raw_list(left.body)
        told = frames.decode_raw_list(left.pad_answers(encode(kept)))
        assert [bytes(each) for each in told if bytes(each) != frames.DROPPED_BATCH_ANSWERS] == [
            bytes(each) for each in kept
        ]
        assert len(told) == len(senders)


def stream(data: bytes) -> None:
    """Check that any split of the bytes yields the same messages, and that at most one incomplete message is
    buffered."""
    for limit in (MESSAGE_BYTES_MAX, 8):
        whole, kept = _split([data], limit)
        middle = len(data) // 2
        assert _split([data[:middle], data[middle:]], limit)[0] == whole
        assert _split([data[at : at + 1] for at in range(len(data))], limit)[0] == whole
        assert _split(_paced(data, limit), limit)[0] == whole
        assert kept <= len(data)
        if limit == MESSAGE_BYTES_MAX:
            assert data.startswith(b"".join(pack(*message) for message in whole if message is not None))


def _paced(data: bytes, limit: int) -> list[bytes]:
    """Return the parts in which a router handles the bytes. None may be empty or complete more than one message."""
    splitter, offset = Splitter(limit), 0
    parts: list[bytes] = []
    with suppress(BadMessage, TooLarge):
        while offset < len(data):
            parts.append(data[offset : offset + splitter.bytes_to_boundary(data, offset)])
            offset += len(parts[-1])
            assert parts[-1]
            assert len(list(splitter.feed(parts[-1]))) <= 1
    return parts


def _split(parts: list[bytes], limit: int) -> tuple[list[Any], int]:
    """Return the messages, followed by None if the stream is invalid, and the number of buffered bytes."""
    splitter = Splitter(limit)
    found: list[Any] = []
    try:
        for part in parts:
            for message in splitter.feed(part):
                found.append(message)
    except (BadMessage, TooLarge):
        found.append(None)
    return found, len(splitter._buffer)


def entry(data: bytes) -> None:
    with suppress(NewerRelease):
        parsed = parse_entry(data)
        if parsed is not None:
            assert parse_entry(build_entry(*parsed)) == parsed


def machine(data: bytes) -> None:
    """Apply the bytes as an entry, as a group request and as reads, and check that the state can be saved and
    restored."""
    locks = LockMachine(GENESIS)
    # Operations of an unknown client would reach no handler.
    locks.apply(1, 1, build_entry(1, 0, [frame(1, section(0, 0, [Op(frames.Kind.REGISTER)]))]))
    with suppress(NewerRelease):
        locks.apply(2, 1, data)
    locks.apply(3, 1, build_entry(1, 5, [data]))
    locks.read(data)
    locks.needs_entry(data)
    restored = LockMachine(GENESIS)
    restored.restore(locks.export())
    for replica in (locks, restored):
        replica.apply(4, 1, build_entry(1, 100_000, [data]))
    assert restored.digest == locks.digest
    meta = MetaMachine(META)
    with suppress(NewerRelease):
        meta.apply(1, 1, data)
    meta.apply(2, 1, build_entry(1, 5, [data]))
    meta.read(data)
    MetaMachine(META).restore(meta.export())


def move_step(data: bytes) -> None:
    """Apply the bytes as a step of a move, in a group that owns every other slot."""
    locks, restored = LockMachine(replace(GENESIS, slots=GENESIS.slots[::2])), LockMachine(GENESIS)
    step = Op(frames.Kind.MOVE, options=frames.Options(change=data))
    locks.apply(1, 1, build_entry(1, 5, [frame(0, section(0, 0, [step]))]))
    invariants.check_rows(locks)
    restored.restore(locks.export())
    assert restored.rows_digest() == locks.rows_digest()


def snapshot_rows(data: bytes) -> None:
    try:
        LockMachine(GENESIS).restore(_pieces(data))
    except (ValueError, NewerRelease):
        pass


def meta_rows(data: bytes) -> None:
    meta = MetaMachine(META)
    try:
        meta.restore(_pieces(data))
    except (ValueError, NewerRelease):
        return
    meta.apply(meta.applied_index + 1, meta.term + 1, None)
    MetaMachine(META).restore(meta.export())


def snapshot_file(data: bytes) -> None:
    """Verify the bytes as a snapshot file, both unchanged and with a correct trailer checksum."""
    for content in (data, data + zlib.crc32(data).to_bytes(4, "little")):
        disk = SimDisk()
        name = "snapshot-1-0000000000000001.snap"
        disk.write_atomic(name, content)
        try:
            found = SnapshotStore(disk, 1).verify(name)
        except SnapshotDamaged:
            continue
        for _ in found.chunks():
            pass


def peer_bundle(data: bytes) -> None:
    try:
        found = peers.decode(data)
    except DECODE_ERRORS:
        return
    assert peers.decode(peers.encode(found)) == found


def checkpoint(data: bytes) -> None:
    try:
        found = decode_checkpoint(data)
    except ValueError:
        return
    assert encode_checkpoint(found) == data


def journal(data: bytes) -> None:
    """Recover a journal that uses the bytes as one segment, as two segments, and as the fields of valid records."""
    middle = len(data) // 2
    for files in ([data], [data[:middle], data[middle:]], [b"".join(_records(data))]):
        disk = SimDisk()
        for number, content in enumerate(files, start=1):
            disk.write_atomic(segment_name(number), content)
        try:
            found = Recovery(disk)
        except (JournalDamaged, DiskError):
            continue
        for log in found.groups.values():
            assert log.first_index == log.compacted_index + 1
            assert len(log.extents) == sum(run.last + 1 - run.first for run in log.runs)
        found.unsynced_offsets()
    highest_synced_write(data, 0, 1, 1)


def _records(data: bytes) -> Iterator[bytes]:
    """Yield valid records whose kinds, groups, indices and payloads are taken from the bytes. Index 0 is not used."""
    kinds = [b"HFRS", b"HFRE", b"HFRT", b"HFRV", b"HFRB", b"HFRR", b"HFRC", b"HFRM", b"HFR?", b"HFRD"]
    at = 0
    for number, piece in enumerate(_pieces(data), start=1):
        kind, group, index, term = (piece + bytes(4))[:4]
        chosen = kinds[kind % len(kinds)] if number > 1 else kinds[0]
        payload = piece[4:] if number > 1 else encode_checkpoint([])
        header = encode_header(chosen, group % 3, number, number - 1, 1 + index, term, payload, crc_seed(1, at))
        yield header + payload
        at += len(header) + len(payload)


def _pieces(data: bytes) -> list[bytes]:
    """Split the bytes into length-prefixed pieces."""
    found: list[bytes] = []
    at = 0
    while at + _LENGTH.size <= len(data):
        (length,) = _LENGTH.unpack_from(data, at)
        at += _LENGTH.size
        found.append(data[at : at + length])
        at += length
    return found


def in_pieces(chunks: list[bytes]) -> bytes:
    return b"".join(_LENGTH.pack(len(chunk)) + chunk for chunk in chunks)


TARGETS: Final[dict[str, Target]] = {
    "section": _msgpack(frames.decode_batch),
    "frame": _msgpack(frames.decode_group_request),
    "answers": _msgpack(frames.decode_answers),
    "answer_list": _msgpack(frames.decode_answer_list),
    "raw_list": _msgpack(frames.decode_raw_list),
    "events": _msgpack(frames.decode_events),
    "hello": _msgpack(messages.decode_hello),
    "welcome": _msgpack(messages.decode_welcome),
    "refusal": _msgpack(messages.decode_refusal),
    "request": _msgpack(messages.decode_request),
    "frame_request": frame_request,
    "table": _msgpack(messages.decode_table),
    "roles": _msgpack(messages.decode_roles),
    "meta": _msgpack(messages.decode_meta),
    "layout": _msgpack(layout.decode_layout),
    "delta": _msgpack(messages.decode_delta),
    "beat": _msgpack(messages.decode_beat),
    "watch": _msgpack(messages.decode_watch),
    "watched": _msgpack(messages.decode_watched),
    "audit_filter": _msgpack(changes.decode_audit_filter),
    "change": _msgpack(changes.decode_change),
    "admin_call": _msgpack(requests.decode_call),
    "admin_result": admin_result,
    "agent_request": agent_request,
    "http_request": http_request,
    "grpc_request": grpc_request,
    "resp_stream": resp_stream,
    "proxy_header": proxy_header,
    "forwarded_for": forwarded_for,
    "signed_text": signed_text,
    "lock_id": lock_id,
    "stream": stream,
    "entry": entry,
    "machine": machine,
    "move_step": move_step,
    "snapshot_rows": snapshot_rows,
    "meta_rows": meta_rows,
    "snapshot_file": snapshot_file,
    "peer_bundle": peer_bundle,
    "checkpoint": checkpoint,
    "journal": journal,
    "lua_script": lua_script,
    "resp_command": resp_command,
    "resp_pattern": resp_pattern,
    "backup_file": backup_file,
    "backup_record": backup_record,
    "formation_file": formation_file,
    "join_token": join_token,
    "any_message": any_message,
    "history_request": history_request,
    "found": _msgpack(founding_messages.decode_found),
    "tenant_file": tenant_file,
    "history_file": history_file,
    "history_cursor": history_cursor,
    "history_frames": history_frames,
    "size_option": size_option,
    "time_option": time_option,
}
"""The targets by name. The first byte of a fuzzer input is an index into this order."""
