"""A leader restricts a paused tenant whose clients leave records behind (``docs/internals/quotas.md``, Memory)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast_common.protocol.frames import (
    CALLER_PER_OPERATION,
    MEMORY,
    Kind,
    MarkKind,
    Mode,
    Options,
    Status,
)
from holdfast_common.protocol.levels import NEWEST, PAUSING_LEVEL
from holdfast_common.protocol.limits import ANSWERS_PER_CLIENT_MAX, PAUSED_WAITERS_MAX
from holdfast_shard.machine import EntryResult, LockMachine
from holdfast_shard.machine.table.rows import RECORD_BYTES, ROW_BYTES
from holdfast_shard.node.serving import pauses
from tests.shard.machine.driver import GENESIS, Client, Cluster, Op

TRY, WAIT = Op(Kind.ACQUIRE, name="busy"), Op(Kind.ACQUIRE, name="busy", wait=100)
GATE = Op(Kind.MARK, name="gate", lease=MarkKind.GATE, token=1)
BURST = 100


class Group(Cluster):
    """A group whose first tenant is paused, and has a lock, a gate and an offer."""

    def __init__(self, level: int = NEWEST) -> None:
        super().__init__(LockMachine(replace(GENESIS, level=level)))
        self.pauses = pauses.Pauses()
        owner = self.client()
        self.token = owner.acquire("busy", ttl=600_000).token
        owner.mark("gate", MarkKind.GATE, 5)
        owner.mark("q/1", MarkKind.OFFER)
        self.pauses.set_tenants(frozenset({1}))

    def entry(self, *frames: bytes) -> EntryResult:
        result = super().entry(self.pauses.request(self.machine, list(self.pauses.tenants)), *frames)
        return EntryResult(result.answers[1:], result.events)

    def sdk(self, caller: str = "key 10.0.0.1") -> Client:
        client = Client(self, 1, 0)
        client.caller = caller
        client.number = client.run([Op(Kind.REGISTER)])[0].token
        return client

    def run_jobs(self, op: Op, count: int) -> None:
        for _ in range(count):
            repeat(self.sdk(), op, BURST)
            self.pass_time(100)


def repeat(client: Client, op: Op, count: int) -> list[Status]:
    return [answer.status for answer in client.batch([replace(op) for _ in range(count)])]


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Group:
    monkeypatch.setattr(pauses, "RESTRICTION_BYTES", BURST * RECORD_BYTES)
    return Group()


@pytest.mark.parametrize(
    "op",
    [
        pytest.param(TRY, id="tries"),
        pytest.param(replace(TRY, ttl=100, options=Options(mode=Mode.CACHE)), id="cached reads"),
        pytest.param(Op(Kind.ACQUIRE, name="free"), id="rejections"),
        pytest.param(Op(Kind.OPEN, options=Options(session=bytes(16))), id="sessions"),
        pytest.param(Op(Kind.RELEASE, name="free", token=1), id="releases"),
        pytest.param(WAIT, id="timeouts"),
        pytest.param(GATE, id="closed gates"),
        pytest.param(Op(Kind.CLAIM, name="empty/"), id="claims"),
        pytest.param(Op(Kind.RENEW, name="busy"), id="renewals"),
    ],
)
def test_jobs_leave_little_behind_and_a_new_client_can_still_work(group: Group, op: Op) -> None:
    op = replace(op, token=group.token) if op.kind == Kind.RENEW else op
    group.run_jobs(op, 1)
    before = group.machine.record_bytes_of(1)
    group.run_jobs(op, 5)
    assert group.machine.record_bytes_of(1) - before < 5 * ROW_BYTES // 2
    client = group.sdk()
    claim = client.op(Kind.CLAIM, "q/")
    assert client.acquire("busy", wait=1000).status == Status.QUEUED
    answers = [
        client.op(Kind.FINISH, "q/1", token=claim.token, lease=MarkKind.OFFER),
        client.mark("gate", MarkKind.GATE, 6),
        client.op(Kind.RENEW, "busy", token=group.token),
        client.release("busy", group.token),
    ]
    assert ({answer.status for answer in answers}, group.granted()) == ({Status.OK}, ["busy"])


def test_tries_are_rejected_from_the_limit_on_and_a_later_pause_starts_anew(group: Group) -> None:
    repeat(group.sdk(), TRY, BURST - 1)
    assert group.sdk().acquire("busy").status == Status.BUSY
    group.pauses.set_tenants(frozenset({1, 2}))
    assert group.sdk().acquire("busy").detail == MEMORY
    assert set(repeat(group.sdk(), WAIT, PAUSED_WAITERS_MAX)) == {Status.QUEUED}
    group.pauses.set_tenants(frozenset())
    group.pauses.set_tenants(frozenset({1}))
    assert group.sdk().acquire("busy").status == Status.BUSY


def test_restricted_client_can_send_bursts_and_their_acknowledgement_is_credited(group: Group) -> None:
    group.run_jobs(TRY, 1)
    before, client = group.machine.record_bytes_of(1), group.sdk()
    assert set(repeat(client, replace(GATE, token=5), BURST)) == {Status.OK}
    assert set(repeat(client, Op(Kind.RENEW, name="busy", token=group.token), BURST)) == {Status.OK}
    assert set(repeat(client, WAIT, PAUSED_WAITERS_MAX)) == {Status.QUEUED}
    group.pass_time(100)
    client.batch([])
    assert group.machine.record_bytes_of(1) == before


def test_client_of_a_router_is_not_restricted(group: Group) -> None:
    group.run_jobs(TRY, 1)
    assert set(repeat(group.sdk(CALLER_PER_OPERATION), TRY, BURST)) == {Status.BUSY}


def test_cancel_ends_a_wait_whose_response_is_packed(group: Group) -> None:
    group.run_jobs(TRY, 1)
    client, waits = group.sdk(), [replace(WAIT, seq=seq) for seq in (1, 2)]
    client.run(waits)
    client.run([Op(Kind.CANCEL, name="busy", token=1, seq=ANSWERS_PER_CLIENT_MAX)])
    assert [answer.status for answer in client.run(waits)] == [Status.CANCELLED, Status.QUEUED]
    assert client.view("busy").waiters == 1


def test_resend_gets_its_original_response_after_a_snapshot_and_the_pause(group: Group) -> None:
    client = group.sdk()
    release = Op(Kind.RELEASE, name="busy", token=group.token)
    ops = [replace(op, seq=seq) for seq, op in enumerate([TRY, TRY, GATE, release, release], 1)]
    ops.append(replace(TRY, seq=ANSWERS_PER_CLIENT_MAX))
    [early] = client.run(ops[:1])
    group.run_jobs(TRY, 1)
    answers = client.run(ops)
    assert (answers[0], answers[1].detail, answers[-1].detail) == (early, MEMORY, MEMORY)
    group.pauses.set_tenants(frozenset())
    group.restart()
    for acknowledged in range(len(ops)):
        assert client.run(ops[acknowledged:], watermark=acknowledged + 1) == answers[acknowledged:]
    assert client.run(ops[1:2], watermark=(1 << 63) - 1)[0].status == Status.STALE
    assert not client.view("busy").holders


@pytest.mark.usefixtures("group")
def test_restrictions_have_no_effect_at_level_8() -> None:
    group = Group(PAUSING_LEVEL)
    group.run_jobs(TRY, 16)
    assert set(repeat(group.sdk(), TRY, BURST)) == {Status.BUSY}
