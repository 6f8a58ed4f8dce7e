"""The fuzzer's initial inputs: the vectors in docs/internals/protocol.md, and a valid example of every other format."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec
from google.protobuf.duration_pb2 import Duration

from holdfast.v1 import admin_pb2 as apb
from holdfast.v1 import locks_pb2 as pb
from holdfast_common.protocol import agent, changes, messages
from holdfast_common.protocol.admin import requests
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.frames import (
    ENDED_BY_OWNER,
    Answers,
    Event,
    Kind,
    LockView,
    MarkKind,
    Mode,
    OperationBatch,
    Options,
    Reason,
    decode_group_request,
    encode,
)
from holdfast_common.protocol.records import AdoptWait, Incident, Party, StoredSpan, StoredTrace
from holdfast_common.protocol.security.api_keys import SECRET_CHARS
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.lockid import LockID
from holdfast_router.operations.signed_text import SESSION_PREFIX, Cursor, SessionKey
from holdfast_router.resp.commands import COMMANDS
from holdfast_shard.formation import new_formation
from holdfast_shard.machine import LockMachine, MetaMachine, build_entry
from holdfast_shard.machine.meta_state.joins import Join
from holdfast_shard.machine.meta_state.layout import Arrangement, Committed, Wanted
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportSlots,
    ImportSlots,
    MovedCounter,
    MovedKey,
    MovedMark,
    MovedRequest,
    PauseSlots,
)
from holdfast_shard.node.cluster.founding_messages import Found, SnapshotPiece
from holdfast_shard.raft import messages as peers
from holdfast_shard.raft.journal import Journal
from holdfast_shard.raft.segments import GroupSummary, Tombstone, encode_checkpoint
from holdfast_shard.raft.snapshots import SnapshotStore
from holdfast_shard.raft.voters import VoterList
from tests.fuzz.targets import META, in_pieces
from tests.fuzz.targets_of_backups import backup_of, sample_records
from tests.fuzz.targets_of_fronts import SIGNER
from tests.fuzz.targets_of_history import CURSORS, history_frame, history_requests
from tests.router.resp.lock_scripts import SCRIPTS
from tests.router.resp.lua_programs import Program
from tests.shard.machine.driver import Cluster, Op, frame, section
from tests.simulation.disk import SimDisk
from tests.support.tenants import key_of, key_text, tenant_of

PAGE: Final = Path(__file__).parents[2] / "docs" / "internals" / "protocol.md"


def vectors() -> list[bytes]:
    """Return the bytes of every hex string on the protocol page."""
    return [bytes.fromhex(found) for found in re.findall(r"`((?:[0-9a-f]{2}){8,})`", PAGE.read_text())]


def _coordination() -> list[Op]:
    """Return every level 4 operation, for a tenant without tokens. They leave a mark, a claim and tree locks."""
    return [
        Op(Kind.MARK, 1, "{t}/a", MarkKind.OFFER),
        Op(Kind.CLAIM, 2, "{t}/"),
        Op(Kind.CLAIM, 3, wait=5000, options=Options(cursor="{t}/a")),
        Op(Kind.PROCLAIM, 4, "{t}/a", token=1),
        Op(Kind.WITHDRAW, 5, "{t}/a", token=1),
        Op(Kind.ACQUIRE, 6, "{t}", options=Options(mode=Mode.TREE)),
        Op(Kind.ACQUIRE, 7, "{t}/b", wait=5000, options=Options(mode=Mode.TREE_SHARED)),
        Op(Kind.MARK, 8, "{t}/c", MarkKind.OFFER),
        *(Op(kind, 9, "{t}/b") for kind in (Kind.UNMARK, Kind.WAITERS, Kind.HISTORY, Kind.CONTENDED)),
    ]


def _reports() -> list[Op]:
    """Return every level 7 operation."""
    session = Options(session=b"s" * 16, now=True, mode=ENDED_BY_OWNER)
    return [
        Op(Kind.ACQUIRE, 1, "a"),
        Op(Kind.RELEASE, 2, "a", token=1, wait=Reason.EXPIRED, options=Options(reason="why")),
        Op(Kind.POLLED, 3, "a", options=Options(limit=3)),
        Op(Kind.OPEN, 4, options=session),
        Op(Kind.END, 5, lease=4, wait=Reason.EXPIRED),
        Op(Kind.OPEN, 6, options=session),
        Op(Kind.END, 7, options=session),
    ]


def _move_steps() -> list[bytes]:
    rows = (
        MovedCounter(1, 9),
        MovedMark(1, 1, "q/a", 2, 9, 5000),
        MovedKey(1, 1, "q/a", 1, b"v", 8, 5000, 7, "key", (4, "why")),
        MovedRequest(1, 3, bytes(16), 5, True, True, 9, None),
    )
    steps = [PauseSlots(1, (0, 2), 250), ExportSlots(1, (0, 2)), ImportSlots(1, (1, 3), rows, 7, 8, 9), EndOldClaims(1)]
    return list(map(encode, steps))


def _machine() -> LockMachine:
    """Return a state machine that has a row of every kind."""
    cluster = Cluster()
    one, two = cluster.client(), cluster.client(2)
    lease = one.open(b"s" * 16, metadata=b"m")
    one.acquire("a", lease=lease, lock_delay_ms=100)
    one.permits("s", 1, 2)
    two.acquire("a", wait=5000)
    one.acquire("b", ttl=100)
    one.op(Kind.CREATE, "k", options=Options(mode=1, metadata=b"v"))
    one.op(Kind.FORCE, "k")
    cluster.client().acquire("a", steal=True, wait=5000)
    cluster.client(3).run(_coordination())
    cluster.entry(frame(0, section(0, 0, [Op(Kind.MOVE, options=Options(change=each)) for each in _move_steps()[:2]])))
    cluster.pass_time(200)
    return cluster.machine


def _journal() -> bytes:
    disk = SimDisk()
    journal, _ = Journal.open(disk)
    journal.append_vote(1, 1, 2)
    for index in (1, 2, 3):
        journal.append_entry(1, index, 1, b"payload")
    journal.append_truncate(1, 3)
    journal.sync()
    journal.close()
    return disk.read(disk.names()[0])


def _snapshot(voters: VoterList | None = None) -> bytes:
    disk = SimDisk()
    writer = SnapshotStore(disk, 1).begin(1, 1, voters)
    writer.write(b"chunk")
    writer.finish()
    return disk.read(disk.names()[0])


def seeds() -> dict[str, list[bytes]]:
    """Return the seed inputs for each target. Mutated seeds are also tried with the other targets."""
    register = OperationBatch(0, 0, bytes([Kind.REGISTER]), [0], [""], [0], [0], [0], [0], {})
    body = frame(1, section(1, 1, [Op(Kind.ACQUIRE, 1, "a", options=Options(mode=1))]))
    writes = [Op(kind, int(kind), "k", options=Options(mode=1, metadata=b"v")) for kind in (Kind.CREATE, Kind.UPDATE)]
    beat: list[peers.Message] = [peers.Append(1, 1, 0, 0, 0, [(1, b"x")]), peers.Beat([(1, 1, 0, 0)])]
    beat += [peers.Confirm(1, 1, 1), peers.Confirmed(1, 1, 1)]
    table = messages.SlotTable(1, b"\x01\x00")
    arrangement = Arrangement(0, (Wanted(1, (2, 3)), Committed(1, (1, 2), 5, 0), Wanted(1, (2,))))
    bodies = {Kind.ARRANGE: arrangement, Kind.JOIN: Join("0" * 12, bytes(32), 1, "identity", "host:4", down=(1,))}
    operations = [Op(kind, options=Options(change=encode(each))) for kind, each in bodies.items()]
    key, actor = key_of(key_text("expiring")), META.tenants[0].keys[0].id
    expiring = (
        changes.CreateExpiringKey("tenant1", key, 5000),
        changes.RotateKeyWithExpiry(key.id, "n" * 12, key.salt, key.digest, 1000, 9000),
    )
    for number, action in enumerate(expiring):
        change = changes.Change(bytes([number]) * 16, actor, "", 1, action)
        operations.append(Op(Kind.CHANGE, options=Options(change=encode(change))))
    paused = frame(1, section(1, 1, [*_coordination(), *writes]), register)
    arrange = frame(0, section(0, 0, operations))
    arranged = MetaMachine(META)
    arranged.apply(1, 1, build_entry(1, 5, [arrange]))
    good = {
        "frame": [frame(1, register), body, frame(1, section(1, 1, writes))],
        "move_step": _move_steps(),
        "answers": [encode(Answers(b"\x05", [0], [0], {0: [2, "why"]}))],
        "events": [encode([Event(1, 1, 3, 2, 2, "a", 9, 0, 1, 3, "deploy")])],
        "hello": [encode(messages.Hello(1, "client", "hf_x"))],
        "welcome": [encode(messages.Welcome(1, "cluster", 1))],
        "refusal": [encode(messages.Refusal(7, "moved"))],
        "request": [encode(messages.Request(5000, msgspec.Raw(encode(register))))],
        "frame_request": [
            encode(messages.GroupRequestBody(patience, msgspec.Raw(body))) for patience in ([], [1], [5000])
        ],
        "table": [encode(table)],
        "roles": [encode([messages.GroupRole(1, 2, 3, True)])],
        "meta": [encode(META)],
        "layout": [encode(arranged.layout)],
        "delta": [encode(messages.MetaDelta(1, 2, (tenant_of(2),), (3,)))],
        "beat": [encode(messages.MetaHeartbeat(1, 2, 3, 4))],
        "watch": [encode(messages.WatchRequest("a/", True))],
        "watched": [encode(messages.WatchUpdate(True, [LockView("a", 0, 0, [])]))],
        "audit_filter": [encode(changes.AuditFilter("shop", 2, "key", "orders/7", "abcdefghijkl", 1, 2))],
        "change": [encode(changes.Change(bytes(16), "key", "address", 1, changes.RevokeKey("key")))],
        "admin_call": [
            encode(requests.AdminCall(bytes(16), asked))
            for asked in (requests.CreateTenant("shop", quotas={"rate": 1}), requests.ListAudit(7))
        ],
        "admin_result": [encode(requests.Done("shop")), encode(requests.TenantPage([], ""))],
        "agent_request": [
            encode(agent.Acquire(7, "orders/7", 10_000, 5_000, options=Options(mode=2, permits=1, capacity=2))),
            encode(agent.LeaseQuery("orders/7", 1, renew=True, ttl_ms=1_000)),
            encode(agent.Claim("first", [agent.ClaimedHold("orders/7", 1, 10_000)])),
        ],
        "http_request": [
            b'{"name": "a", "ttl_ms": 100, "steal": true}',
            b'{"operations": [{"op": "get", "name": "a"}]}',
            b'{"type": "tenant.create", "id": "shop", "quotas": {"rate": 1}}',
            b"%C3%A9/7",
        ],
        "grpc_request": [
            pb.AcquireRequest(name="a", ttl=Duration(seconds=1), steal=True).SerializeToString(),
            apb.CreateTenantRequest(id="a", quotas=apb.Quotas(rate=1, ttl=Duration(seconds=1))).SerializeToString(),
        ],
        "resp_stream": [
            b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$0\r\n\r\n*1\r\n$4\r\nPING\r\n",
            b"SET \"a\\x41\" 'b\\''\r\n*0\r\nPING\n",
        ],
        "signed_text": [
            encode(SessionKey(bytes(16), 1000)),
            encode(Cursor("locks", "a/", 1, "")),
            SIGNER.sign(1, SESSION_PREFIX, SessionKey(bytes(16), 1000)).encode(),
        ],
        "lua_script": [*(row[0].encode() for row in SCRIPTS.values()), *(Program(n).script() for n in range(8))],
        "resp_command": [
            *(name + b" key 1 2" for name in COMMANDS),
            b"SET key me NX PX 30000 GET",
            b"PEXPIRE key 100 GT",
            b"SET redisson_unlock_latch:{key}:1 0 PX 100",
            b"PUBLISH locks-channel:locks:a locks:a",
            b"ZADD key XX CH 1.5 me",
            b"ZRANGE key 0 -1 WITHSCORES",
            b"ZREMRANGEBYSCORE key -inf (5",
        ],
        "resp_pattern": [b"lock:*[^a-c]?\\* lock:orders*", b"redisson_lock__channel:{a} a", b"r-channel:* r:a"],
        "proxy_header": [
            b"PROXY TCP6 2001:db8::1 ::1 5000 8420\r\nGET",
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f" + bytes(range(20)),
        ],
        "forwarded_for": [b"unknown, [2001:db8::1%a]:80\n192.0.2.1:80,10.0.0.2"],
        "backup_file": [backup_of([b'C{"cluster": "c"}', b'G{"group": 0, "taken_ms": 1}', b"S"])],
        "backup_record": [bytes([number]) + record for number, record in enumerate(sample_records())],
        "formation_file": [msgspec.json.encode(new_formation(["127.0.0.1:7001"], 1, 1, 0)[0])],
        "join_token": [JoinToken("0123456789abcdef", "0" * 12, "s" * SECRET_CHARS).text.encode()],
        "found": [
            encode(Found(new_formation(["127.0.0.1:7001"], 1, 1, 0)[0])),
            encode(SnapshotPiece("cluster", 1, 2, 1, [b"a", b""], 7, is_first=True, is_last=False)),
        ],
        "tenant_file": [
            b'[tenants.shop]\ndisplay = "Shop"\nplan = "free"\npool = "eu"\nweight = 20\nquotas = { held = 5_000 }\n',
            "[tenants.shop.quotas]\r\nrate = 0x10\r\n".encode("utf-16"),
            b'[plans.gold]\nbase = "free"\nweight = 20\nquotas = { rate = 5 }\n[tenants.shop]\nplan = "gold"\n',
        ],
        "lock_id": [LockID(1, "orders/7", 42).text(b"key").encode(), encode(LockID(1, "orders/7", 42))],
        "entry": [build_entry(1, 5, [body, b""])],
        "machine": [
            frame(1, register),
            body,
            build_entry(1, 5, [body]),
            frame(1, section(1, 1, _coordination()), caller="key 10.0.0.1"),
            arrange,
            frame(1, section(1, 1, _reports())),
            encode([*decode_group_request(pause_request([1, 2])), *decode_group_request(paused)]),
        ],
        "snapshot_rows": [in_pieces(list(_machine().export()))],
        "meta_rows": [in_pieces(list(each.export())) for each in (MetaMachine(META), arranged)],
        "snapshot_file": [_snapshot(), _snapshot()[:-4], _snapshot(VoterList((1, 2), 1, 1))[:-4]],
        "peer_bundle": [peers.encode(peers.Bundle(1, 0, 1, beat))],
        "checkpoint": [
            encode_checkpoint([GroupSummary(1, 1, None, 0, 3)]),
            encode_checkpoint([GroupSummary(1, 1, 2, 0, 0, Tombstone(3, 1))]),
        ],
        "journal": [_journal(), in_pieces([b"", b"\x03\x01\x02\x01", b"\x01\x01\x01\x01payload", b"\x02\x01\x01\x01"])],
    }
    for vector in vectors():
        for name in ("section", "answers", "events", "stream"):
            good.setdefault(name, []).append(vector)
    good["history_request"] = history_requests()
    good["history_file"] = [b"", b"\x00\x00\x00"]
    good["history_cursor"] = [CURSORS.encode((1, 2, 3)).encode(), b"1.2.3"]
    good["history_frames"] = [history_frame(request) + history_frame(b"") for request in history_requests()]
    good["size_option"] = [b"0", b"500MB", b"1.5 GiB", b"'1Gi'"]
    good["time_option"] = [b"500ms", b"1h30m", b"1e3", b"2026-08-01", b"2026-08-01T09:30:00+02:00", b"1800000000"]
    good["any_message"] = [good[name][0] for name in ("frame", "agent_request", "change", "watched", "move_step")]
    span = StoredSpan(1, 0, "router acquire", 1, 2, {"holdfast.lock.name": "a"})
    bodies = Incident("expired", 1, Party("a", 1, "k"), 7), StoredTrace(span, [], [span], True), AdoptWait("1", "2")
    good["any_message"] += map(encode, bodies)
    return good
