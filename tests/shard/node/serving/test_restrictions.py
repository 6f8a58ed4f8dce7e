"""A leader restricts a paused tenant whose clients leave records behind (``docs/internals/quotas.md``, Memory)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast_common.protocol.batches import restriction_of
from holdfast_common.protocol.frames import (
    CALLER_PER_OPERATION,
    MEMORY,
    Kind,
    MarkKind,
    Mode,
    Options,
    Restriction,
    Status,
    decode_group_request,
)
from holdfast_common.protocol.levels import NEWEST, PAUSING_LEVEL
from holdfast_common.protocol.limits import ANSWERS_PER_CLIENT_MAX, PAUSED_RECORDS_MAX, PAUSED_WAITERS_MAX
from holdfast_shard.machine import EntryResult, LockMachine
from holdfast_shard.machine.table.rows import RECORD_BYTES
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

    @property
    def restriction(self) -> int:
        return restriction_of(decode_group_request(self.pauses.request(self.machine, [1]))[0].batch, 0)

    def run_jobs(self, op: Op, count: int) -> None:
        for _ in range(count):
            repeat(self.sdk(), op, BURST)
            self.pass_time(100)


def repeat(client: Client, op: Op, count: int) -> list[Status]:
    return [answer.status for answer in client.batch([replace(op) for _ in range(count)])]


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Group:
    monkeypatch.setattr(pauses, "RESTRICTION_BYTES", [bursts * BURST * RECORD_BYTES for bursts in (1, 4, 16)])
    return Group()


@pytest.mark.parametrize(
    ("op", "restriction"),
    [
        pytest.param(TRY, Restriction.TRIES, id="tries"),
        pytest.param(replace(TRY, ttl=100, options=Options(mode=Mode.CACHE)), Restriction.TRIES, id="cached reads"),
        pytest.param(Op(Kind.ACQUIRE, name="free"), Restriction.TRIES, id="rejections"),
        pytest.param(Op(Kind.OPEN, options=Options(session=bytes(16))), Restriction.TRIES, id="sessions"),
        pytest.param(Op(Kind.RELEASE, name="free", token=1), Restriction.TRIES, id="releases"),
        pytest.param(WAIT, Restriction.BURSTS, id="timeouts"),
        pytest.param(GATE, Restriction.BURSTS, id="closed gates"),
        pytest.param(Op(Kind.CLAIM, name="empty/"), Restriction.BURSTS, id="claims"),
    ],
)
def test_jobs_leave_little_behind_and_a_new_client_can_still_work(group: Group, op: Op, restriction: int) -> None:
    group.run_jobs(op, 20)
    assert group.restriction == restriction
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


def test_connected_client_keeps_few_responses_and_end_reasons(group: Group) -> None:
    client = group.sdk()
    group.run_jobs(GATE, 4)
    before = group.machine.record_bytes_of(1)
    for _ in range(3):
        assert repeat(client, WAIT, PAUSED_RECORDS_MAX + 1) == [Status.QUEUED] * PAUSED_RECORDS_MAX + [
            Status.QUOTA_HELD
        ]
        group.pass_time(100)
    client.batch([])
    assert group.machine.record_bytes_of(1) - before == PAUSED_RECORDS_MAX * RECORD_BYTES


def test_last_restriction_rejects_new_sdks_but_no_renewal_and_no_router(group: Group) -> None:
    holder, renewal = group.sdk(), Op(Kind.RENEW, name="busy", token=group.token)
    group.run_jobs(renewal, 16)
    assert not group.sdk().number
    assert set(repeat(holder, renewal, BURST)) == {Status.OK}
    assert set(repeat(group.sdk(CALLER_PER_OPERATION), TRY, BURST)) == {Status.BUSY}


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
