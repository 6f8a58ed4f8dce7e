"""A node's duties for the meta group: notify routers of changes, write the audit file, and announce its address.

``audit.jsonl`` contains one JSON line for every audit record that this node's replica has applied, whereas the
replicated state keeps only the latest records. Lines lost in a crash are appended again from the state at the next
start. The file may be renamed at any time; a new one is then created. ``audit_space`` keeps it from
filling the disk.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from holdfast_common.protocol.batches import announce_request
from holdfast_common.protocol.changes import audit_record_json
from holdfast_common.protocol.frames import Status, decode_answer_list, encode
from holdfast_common.protocol.messages import GroupRequestBody, MetaDelta, MetaHeartbeat, Msg, delta_between
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS, router_hello
from holdfast_shard.machine.meta_state.audit import Audit

from ..formation import Formation
from ..machine import META_GROUP, MetaMachine
from ..raft.disk import Disk, RealDisk
from ..raft.replica import Replica
from .audit_space.room import AUDIT_FILE
from .audit_space.watch import keep_room
from .cluster.exchange import exchange
from .cluster.members import Members
from .environment import Clocks

HEARTBEAT_S = 1.0


class MetaPublisher:
    """Sends the meta group's cluster record to routers. A router gets the full record when it connects, and every
    change after that.

    Every second, the leader also sends a heartbeat, and a follower confirms its record (``MetaDelta.confirmed``).
    """

    def __init__(
        self,
        machine: MetaMachine,
        replica: Replica,
        audit: AuditFile,
        *,
        broadcast: Callable[[Msg, bytes], object],
        routers: Callable[[], int],
        clocks: Clocks | None = None,
    ) -> None:
        self._machine = machine
        self._replica = replica
        self._audit = audit
        self._broadcast = broadcast
        self._router_count = routers
        self._clocks = clocks or Clocks(time.time, time.monotonic)
        self._tenancy = machine.tenancy
        self._tenancy.take_changed_tenants()
        self._published_tenants = self._tenancy.tenants.copy()
        self._published_record = machine.record_with(())
        """The last published record, without its tenants."""
        self._encoded_record = -1, b""
        """The version and encoding of the last full record. All routers may connect at once, and it has all tenants."""
        self._is_leader = False
        self._index_at_start = replica.applied_index
        self._is_confirmed = False
        """Whether this replica has caught up with a leader since the node started."""
        self._timer: asyncio.TimerHandle | None = None

    def initial_messages(self, known_version: int = -1) -> list[tuple[Msg, bytes]]:
        """Return the messages to send to a router that has just connected with this version of the record."""
        messages = [(Msg.META, self._encode_record())] if self._machine.version > known_version else []
        if self._is_confirmed:
            messages.append(self._heartbeat())
        return messages

    def _encode_record(self) -> bytes:
        if self._encoded_record[0] != self._machine.version:
            self._encoded_record = self._machine.version, encode(self._machine.record)
        return self._encoded_record[1]

    def after_turn(self) -> bool:
        """Publish the changes after an engine turn. Return whether the meta record has changed."""
        self._audit.append_new(self._machine.tenancy.audit)
        changed = self._machine.version != self._published_record.version
        if changed:
            self._broadcast(Msg.TENANTS, encode(self._take_delta()))
        if self._replica.ready != self._is_leader or (not self._is_confirmed and self._has_caught_up()):
            self._is_leader, self._is_confirmed = self._replica.ready, True
            self._send_heartbeat()
        return changed

    def _take_delta(self) -> MetaDelta:
        """Return the changes since the last published record. Only the tenants that have changed are compared."""
        machine, published = self._machine, self._published_tenants
        numbers = machine.tenancy.take_changed_tenants()
        if machine.tenancy is not self._tenancy:
            # A snapshot has replaced the state, and does not say which tenants have been deleted.
            self._tenancy = machine.tenancy
            numbers.update(published, machine.tenancy.tenants)
        before = tuple(published.pop(number) for number in sorted(numbers) if number in published)
        old, new = replace(self._published_record, tenants=before), machine.record_with(numbers)
        published.update((tenant.number, tenant) for tenant in new.tenants)
        self._published_record = machine.record_with(())
        return delta_between(old, new)

    def _has_caught_up(self) -> bool:
        """Return whether this replica has applied an entry of the current leader and all other committed entries."""
        replica = self._replica
        applied = replica.applied_index
        return self._machine.term == replica.term and self._index_at_start < applied == replica.commit_index

    def close(self) -> None:
        self._stop_timer()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _send_heartbeat(self) -> None:
        self._stop_timer()
        self._broadcast(*self._heartbeat())
        self._timer = asyncio.get_running_loop().call_later(HEARTBEAT_S, self._send_heartbeat)

    def _heartbeat(self) -> tuple[Msg, bytes]:
        version = self._published_record.version
        if self._is_leader:
            return Msg.BEAT, encode(MetaHeartbeat(version, self._router_count(), *self._clocks.heartbeat_times_ms()))
        return Msg.TENANTS, encode(MetaDelta(version, version, confirmed=True))


TAIL_BYTES: Final = 1 << 16
"""The number of bytes read from the end of the audit file at startup. It is well above the longest line."""


class _Seq(msgspec.Struct):
    seq: int


_decode_seq = msgspec.json.Decoder(_Seq).decode


class AuditFile:
    """The file ``audit.jsonl`` in a node's data directory. Disk errors propagate to the caller."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._is_paused = False
        self._postponed: Audit | None = None
        self._seq = self._repair_end()
        if self._seq == 0:
            renamed = [name for name in disk.names() if name.startswith(AUDIT_FILE) and name != AUDIT_FILE]
            self._seq = max((_find_last_record(disk, name)[0] for name in renamed), default=0)

    async def keep_room(self, on_fatal: Callable[[BaseException], None]) -> None:
        """Keep the audit files from filling the disk, until cancelled. ``on_fatal`` receives a failure to append."""
        if isinstance(self._disk, RealDisk):  # A child process cannot read a simulated disk.
            try:
                await keep_room(Path(self._disk.place), self)
            except Exception as error:  # noqa: BLE001 - a disk failure is fatal for the node
                on_fatal(error)

    def pause(self) -> None:
        """Leave new records in the replicated state, which also drops those of the largest writer first."""
        self._is_paused = True

    def resume(self, *, may_be_torn: bool) -> None:
        """Append the postponed records, and those that the end of the file has lost if it ``may_be_torn``."""
        if may_be_torn:
            self._seq = self._repair_end() or self._seq
        audit, self._postponed, self._is_paused = self._postponed, None, False
        if audit is not None:
            self.append_new(audit)

    def _repair_end(self) -> int:
        """Remove what follows the last complete line. Return its sequence number, or 0 if there is none."""
        if not self._disk.exists(AUDIT_FILE):
            return 0
        seq, valid_bytes = _find_last_record(self._disk, AUDIT_FILE)
        if valid_bytes < _audit_file_size(self._disk):
            self._disk.truncate(AUDIT_FILE, valid_bytes)
        return seq

    def append_new(self, audit: Audit) -> None:
        """Append the new audit records to the file.

        After a snapshot is installed, the state may lack some records. A line in the file then lists those records as
        missing. They can be found in the audit files of the other nodes.
        """
        if audit.seq <= self._seq:
            return
        if self._is_paused:
            self._postponed = audit
            return
        lines: list[bytes] = []
        last = self._seq
        for record in audit.since(last):
            lines += _gap_lines(last, record.seq)
            lines.append(msgspec.json.encode(audit_record_json(record)))
            last = record.seq
        lines += _gap_lines(last, audit.seq + 1)
        # Reopen the file for each write, because it may have been renamed. Writes are rare.
        file = self._disk.append(AUDIT_FILE)
        try:
            file.write(b"".join(line + b"\n" for line in lines))
        finally:
            file.close()
        self._seq = audit.seq


def _gap_lines(after: int, before: int) -> list[bytes]:
    """Return a line that reports the gap between two sequence numbers, or an empty list if there is no gap."""
    if before == after + 1:
        return []
    return [msgspec.json.encode({"seq": before - 1, "missing": [after + 1, before - 1]})]


def _audit_file_size(disk: Disk) -> int:
    file = disk.open(AUDIT_FILE)
    try:
        return file.size
    finally:
        file.close()


def _find_last_record(disk: Disk, name: str) -> tuple[int, int]:
    """Return the sequence number of the last complete line (0 if there is none) and the offset at which it ends."""
    file = disk.open(name)
    try:
        start = max(file.size - TAIL_BYTES, 0)
        tail = file.read(start, TAIL_BYTES)
    finally:
        file.close()
    while (end := tail.rfind(b"\n")) >= 0:
        line_start = tail.rfind(b"\n", 0, end) + 1
        try:
            return _decode_seq(tail[line_start:end]).seq, start + end + 1
        except msgspec.DecodeError:
            tail = tail[:line_start]
    return 0, start


RETRY_S = 0.5
ANSWER_TIMEOUT_S = 3.0


async def announce(
    formation: Formation,
    node: int,
    address: str,
    *,
    listen_address: str,
    recorded_address: Callable[[], str | None],
    changed: asyncio.Event,
    members: Members,
    tls: Certificates | None,
) -> None:
    """Register ``address`` as the address of ``node`` in the meta group. Repeating this does not create a new version.

    ``recorded_address`` returns the address according to the local replica of the meta group, or None if this node has
    no such replica. ``listen_address`` is the address at which this node can reach itself.

    Right after a start, the local replica is stale: an announcement from an earlier start may still be applied. With a
    local replica, this function therefore checks again on each ``changed`` until it is cancelled. Without one, it
    returns as soon as the leader has applied the announcement.
    """
    group_request = announce_request(node, address)
    while True:
        changed.clear()
        if recorded_address() == address:
            await changed.wait()
        elif (
            await _send_announcement(formation, members, listen_address, group_request, tls)
            and recorded_address() is None
        ):
            return
        else:
            await asyncio.sleep(RETRY_S)


async def _send_announcement(
    formation: Formation, members: Members, listen_address: str, group_request: bytes, tls: Certificates | None
) -> bool:
    """Send the request to each member in turn until the leader applies it. Return whether that succeeded."""
    body = encode(GroupRequestBody([], msgspec.Raw(group_request)))
    messages = [(Msg.HELLO, 0, router_hello(formation)), (Msg.OPS, META_GROUP, body)]
    for member, member_address in members.meta_addresses().items():
        address = listen_address if member == members.record.node else member_address
        with suppress(*CONNECTION_ERRORS):
            response = await exchange(address, members.tls_for(member, tls), messages, Msg.ANSWERS, ANSWER_TIMEOUT_S)
            if any(each.statuses == bytes([Status.OK]) for each in decode_answer_list(response)[:1]):
                return True
    return False
