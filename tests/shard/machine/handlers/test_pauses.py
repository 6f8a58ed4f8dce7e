"""From level 8 on, a PAUSE keeps a tenant from growing (``docs/reference/tenants.md``, When memory is short)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.frames import (
    CALLER_PER_OPERATION,
    CHOSEN_CLIENT_MIN,
    MEMORY,
    REGISTRATION_INDEX,
    SDK_HELD,
    Kind,
    MarkKind,
    Mode,
    Options,
    Status,
    decode_answer_list,
)
from holdfast_common.protocol.levels import REPORTING_LEVEL
from holdfast_common.protocol.redis_keys import KeyType
from holdfast_shard.machine import EntryResult, LockMachine
from tests.shard.machine import invariants
from tests.shard.machine.driver import GENESIS, Answer, Client, Cluster, Op, frame, section, unpack
from tests.shard.machine.key_driver import create, delete, update

HELD, WAITERS, SESSIONS = Status.QUOTA_HELD, Status.QUOTA_WAITERS, Status.QUOTA_SESSIONS
SESSION = b"s" * 16
SDK = "key 10.0.0.1"
"""The caller that a router adds to the batches of an SDK."""


class PausingCluster(Cluster):
    """A group whose leader begins each entry with a PAUSE of the first tenant while ``is_paused`` is set."""

    is_paused = False

    def entry(self, *frames: bytes) -> EntryResult:
        if not self.is_paused:
            return super().entry(*frames)
        result = super().entry(pause_request([1]), *frames)
        return EntryResult(result.answers[1:], result.events)


@pytest.fixture
def cluster() -> PausingCluster:
    return PausingCluster()


@pytest.fixture(params=["real limits", "low limits"])
def _limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with low limits too, because only short logs are recorded for later releases."""
    if request.param == "low limits":
        for name in ("WAITERS_MAX", "CLAIMS_MAX", "CLIENTS_MAX", "CLIENTS_RESERVE"):
            monkeypatch.setattr(limits, f"PAUSED_{name}", 3)


def why(answer: Answer) -> tuple[Status, object]:
    return answer.status, answer.detail


def statuses(client: Client, ops: list[Op]) -> set[Status]:
    size = limits.OPERATIONS_PER_BATCH_MAX
    return {answer.status for at in range(0, len(ops), size) for answer in client.batch(ops[at : at + size])}


def claim(client: Client, prefix: str = "", names: str = "", wait: int = 0) -> Answer:
    return client.op(Kind.CLAIM, prefix, wait=wait, options=Options(cursor=names))


def open_session(client: Client, session: bytes, uncounted_max: int = 0) -> Answer:
    return client.op(Kind.OPEN, token=uncounted_max, options=Options(session=session))


def proclaim(client: Client, name: str, value: bytes) -> Answer:
    return client.op(Kind.PROCLAIM, name, token=client.view(name).holders[0].token, options=Options(metadata=value))


GROWTH: dict[str, tuple[Status, Callable[[Client], Answer]]] = {
    "free lock": (HELD, lambda client: client.acquire("free")),
    "free lock with a wait": (HELD, lambda client: client.acquire("free", wait=1000)),
    "cached lock": (HELD, lambda client: client.acquire("cached")),
    "offered lock": (HELD, lambda client: client.acquire("q/1")),
    "delegated lock": (HELD, lambda client: client.op(Kind.ACQUIRE, "free", token=SDK_HELD + 3)),
    "tree lock": (HELD, lambda client: client.acquire("{t}/a", mode=int(Mode.TREE))),
    "share": (HELD, lambda client: client.shared("shared")),
    "permit": (HELD, lambda client: client.permits("permits", 1, 2)),
    "steal": (HELD, lambda client: client.acquire("held", steal=True, wait=1000)),
    "steal at once": (HELD, lambda client: client.acquire("held", steal=True, now=True)),
    "shared wait": (HELD, lambda client: client.shared("held", wait=1000)),
    "claim of a free name": (HELD, lambda client: claim(client, names="free")),
    "wait for one of some names": (WAITERS, lambda client: claim(client, names="held", wait=1000)),
    "session": (SESSIONS, lambda client: open_session(client, SESSION)),
    "session that counts elsewhere": (SESSIONS, lambda client: open_session(client, SESSION, uncounted_max=9)),
    "offer": (HELD, lambda client: client.mark("q/2", MarkKind.OFFER)),
    "gate": (HELD, lambda client: client.mark("gate", MarkKind.GATE, 1)),
    "job": (HELD, lambda client: client.mark("held", MarkKind.WINDOW, 1)),
    "key": (HELD, lambda client: create(client, "free")),
    "key without a value": (HELD, lambda client: create(client, "free", b"")),
    "larger key": (HELD, lambda client: update(client, "key", KeyType.SORTED_SET, bytes(1025))),
    "longer metadata": (HELD, lambda client: proclaim(client, "held", b"abc")),
}


@pytest.mark.parametrize("way", GROWTH)
def test_growth_is_rejected_without_effect_until_the_pause_ends(
    cluster: PausingCluster, one: Client, two: Client, way: str
) -> None:
    one.acquire("held", metadata=b"ab")
    one.shared("shared")
    one.permits("permits", 1, 2)
    one.cache("cached")
    one.mark("q/1", MarkKind.OFFER)
    create(one, "key", key_type=KeyType.SORTED_SET)
    machine, (status, grow) = cluster.machine, GROWTH[way]

    def state() -> object:
        return machine.counts(), machine.usage_of(1), machine.last_token_of(1), one.look(Kind.LIST).detail

    before, cluster.is_paused = state(), True
    machine.take_tenants_to_report()
    assert why(grow(two)) == (status, MEMORY)
    assert (state(), cluster.events) == (before, [])
    invariants.check_rows(machine)
    assert list(machine.failure_counts(1).items()) == [(status.name.removeprefix("QUOTA_").lower(), 1)]
    assert not machine.take_tenants_to_report(), "no larger share would help"
    cluster.is_paused = False
    assert grow(two).status in (Status.OK, Status.QUEUED)


def test_pause_covers_only_its_tenant_and_the_rest_of_its_entry(cluster: Cluster, one: Client) -> None:
    def acquire(client: Client, seq: int) -> bytes:
        return frame(client.tenant, section(client.number, 1, [Op(Kind.ACQUIRE, seq, f"lock-{seq}")]))

    def applied(*frames: bytes) -> list[int]:
        return [decode_answer_list(answers)[0].statuses[0] for answers in cluster.entry(*frames).answers]

    other = cluster.client(2)
    found = applied(acquire(one, 1), pause_request([1, 99]), acquire(one, 2), acquire(other, 1))
    assert found == [Status.OK, Status.OK, HELD, Status.OK]
    assert applied(acquire(one, 3), acquire(one, 2)) == [Status.OK, HELD], "a late copy gets the first response"
    assert not cluster.machine.has_tenant(99)


def test_pause_is_invalid_and_has_no_effect_at_level_7() -> None:
    cluster = PausingCluster(LockMachine(replace(GENESIS, level=REPORTING_LEVEL)))
    assert decode_answer_list(cluster.entry(pause_request([1])).answers[0])[0].statuses == bytes([Status.INVALID])
    cluster.is_paused = True
    assert cluster.client().acquire("a").status == Status.OK


def test_client_cannot_pause_a_tenant(cluster: Cluster) -> None:
    answers = cluster.client().batch([Op(Kind.PAUSE, token=1), Op(Kind.ACQUIRE, name="a")])
    assert [answer.status for answer in answers] == [Status.INVALID, Status.OK]


def test_holders_renew_read_and_release(cluster: PausingCluster, one: Client, two: Client) -> None:
    plain, lease = one.acquire("plain").token, one.seq
    session = one.open(SESSION)
    inside, moved = one.acquire("inside", lease=session).token, one.acquire("moved").token
    create(one, "key")
    cluster.is_paused = True
    for _ in range(3):
        cluster.pass_time(6000)
        renewals = [one.keepalive(lease), one.keepalive(session), update(two, "key", ttl=10_000)]
        renewals.append(two.op(Kind.RENEW, "moved", token=moved))
        assert {answer.status for answer in renewals} == {Status.OK}
    assert all((two.check("plain", plain), two.check("inside", inside), two.cache("free").status == Status.OK))
    assert why(two.acquire("plain"))[0] == Status.BUSY
    answers = [
        one.op(Kind.RENEW, "moved", token=moved, options=Options(session=SESSION)),
        one.release("plain", plain),
        two.op(Kind.FORCE, "inside", options=Options(now=True)),
        delete(two, "key"),
        one.op(Kind.END, lease=session),
    ]
    assert ({answer.status for answer in answers}, cluster.machine.usage_of(1)) == ({Status.OK}, (0, 0, 0))


def test_state_is_replaced_by_state_of_the_same_size(cluster: PausingCluster, one: Client) -> None:
    one.acquire("held", metadata=b"ab")
    replaced = one.acquire("replaced").token
    delegated = one.op(Kind.ACQUIRE, "delegated", token=SDK_HELD + 3).token
    create(one, "key", key_type=KeyType.SORTED_SET)
    open_session(one, SESSION, uncounted_max=9)
    cluster.is_paused = True
    answers = [
        proclaim(one, "held", b"cd"),
        create(one, "replaced", replaces=replaced),
        one.op(Kind.SETTLE, "delegated", token=delegated + 1, options=Options(metadata=b"user")),
        update(one, "key", KeyType.SORTED_SET, bytes(1024)),
        one.op(Kind.COUNT, options=Options(session=SESSION)),
    ]
    assert {answer.status for answer in answers} == {Status.OK}


def test_repeated_request_gets_its_earlier_grant(cluster: PausingCluster, one: Client, two: Client) -> None:
    token = one.shared("a", request=b"r" * 16).token
    cluster.is_paused = True
    assert two.shared("a", request=b"r" * 16).token == token


def test_reentrant_acquire_does_not_change_a_snapshot_in_progress(cluster: PausingCluster, one: Client) -> None:
    session = one.open(SESSION)
    token = one.shared("a", lease=session).token
    rows, export, cluster.is_paused = cluster.machine.rows_digest(), cluster.machine.export(), True
    head = next(export)
    assert one.shared("a", lease=session, reentrant=True).token == token
    assert why(one.shared("a", lease=session)) == (Status.ALREADY_HELD, token)
    restored = LockMachine(GENESIS)
    restored.restore([head, *export])
    assert restored.rows_digest() == rows


def test_gates_are_passed_and_running_jobs_finish(cluster: PausingCluster, one: Client) -> None:
    one.mark("gate", MarkKind.GATE, 1)
    token = one.acquire("job").token
    cluster.is_paused = True
    assert [one.mark("gate", MarkKind.GATE, value).status for value in (2, 1)] == [Status.OK, Status.BUSY]
    assert one.op(Kind.FINISH, "job", token=token, lease=MarkKind.WINDOW, wait=5).status == Status.OK
    assert one.mark("job", MarkKind.WINDOW, 5).status == Status.BUSY


def test_waiters_from_before_and_during_the_pause_get_their_locks(
    cluster: PausingCluster, one: Client, two: Client
) -> None:
    tokens = {name: one.acquire(name).token for name in "abc"}
    two.shared("a", wait=5000)
    two.shared("a", wait=5000)
    claim(two, names="b", wait=5000)
    cluster.is_paused = True
    assert two.acquire("c", wait=5000).status == Status.QUEUED
    for name, token in tokens.items():
        one.release(name, token)
    assert cluster.granted() == ["a", "a", "b", "c"]


def test_queue_drains(cluster: PausingCluster, one: Client, two: Client) -> None:
    for name in ("q/1", "q/2", "q/3"):
        one.mark(name, MarkKind.OFFER)
    cluster.is_paused = True
    assert one.op(Kind.WITHDRAW, "q/3").status == Status.OK
    first, second = claim(one, "q/"), claim(one, "q/")
    assert claim(two, "q/", wait=5000).status == Status.QUEUED
    one.release(second.detail, second.token)
    [granted] = cluster.take_events()
    for client, name, token in ((one, first.detail, first.token), (two, granted.name, granted.token)):
        assert client.op(Kind.FINISH, name, token=token, lease=MarkKind.OFFER).status == Status.OK
    assert cluster.machine.usage_of(1) == (0, 0, 0)


def test_rejection_is_not_postponed_while_deadlines_are_overdue(
    cluster: PausingCluster, one: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "STEPS_PER_ENTRY_MAX", 2)
    statuses(one, [Op(Kind.ACQUIRE, name=f"lock-{number}", ttl=100) for number in range(20)])
    cluster.elapsed, cluster.is_paused = 1000, True
    assert why(one.acquire("a")) == (HELD, MEMORY)
    assert cluster.machine.has_backlog


@pytest.mark.usefixtures("_limits")
def test_waiters_are_limited(cluster: PausingCluster, one: Client) -> None:
    token = one.acquire("a").token
    cluster.is_paused = True
    waits = [Op(Kind.ACQUIRE, name="a", wait=5000) for _ in range(limits.PAUSED_WAITERS_MAX)]
    assert statuses(one, waits) == {Status.QUEUED}
    assert why(one.acquire("a", wait=5000)) == why(claim(one, "q/", wait=5000)) == (WAITERS, MEMORY)
    one.release("a", token)
    assert one.acquire("a", wait=5000).status == Status.QUEUED


@pytest.mark.usefixtures("_limits")
def test_claims_are_limited_alike_after_a_snapshot(cluster: PausingCluster, one: Client) -> None:
    most = limits.PAUSED_CLAIMS_MAX
    statuses(one, [Op(Kind.MARK, name=f"q/{number}", lease=MarkKind.OFFER) for number in range(most + 1)])
    cluster.is_paused = True
    assert statuses(one, [Op(Kind.CLAIM, name="q/") for _ in range(most - 1)]) == {Status.OK}
    cluster.restart()
    last = claim(one, "q/")
    assert (last.status, why(claim(one, "q/"))) == (Status.OK, (HELD, MEMORY))
    one.op(Kind.FINISH, last.detail, token=last.token, lease=MarkKind.OFFER)
    assert claim(one, "q/").status == Status.OK


def register(cluster: Cluster, count: int = 1, caller: str = SDK) -> list[Answer]:
    body = frame(1, section(0, 0, [Op(Kind.REGISTER)]), caller=caller)
    return [unpack(decode_answer_list(answers)[0])[0] for answers in cluster.entry(*[body] * count).answers]


def first_batch(cluster: Cluster, number: int, op: Op) -> Answer:
    """Send the first operation of a client that has chosen its number, at the time ``number``."""
    batch = section(CHOSEN_CLIENT_MIN + number, 1, [replace(op, seq=1)])
    batch.options[REGISTRATION_INDEX] = Options(request=b"n" * 16, limit=number)
    return unpack(decode_answer_list(cluster.entry(frame(1, batch, caller=SDK)).answers[0])[0])[0]


@pytest.mark.usefixtures("_limits")
def test_clients_are_limited_except_those_of_routers(cluster: PausingCluster, one: Client) -> None:
    token, one.caller = one.acquire("a").token, SDK
    cluster.is_paused = True
    assert {answer.status for answer in register(cluster, limits.PAUSED_CLIENTS_MAX - 1)} == {Status.OK}
    assert why(*register(cluster)) == (Status.UNREGISTERED, MEMORY)
    assert cluster.machine.counts()["clients"] == limits.PAUSED_CLIENTS_MAX
    assert one.op(Kind.RENEW, "a", token=token).status == Status.OK
    assert register(cluster, caller=CALLER_PER_OPERATION)[0].status == Status.OK
    admin = Client(cluster, 1, register(cluster, caller="")[0].token)
    assert admin.op(Kind.FORCE, "a").status == Status.OK


@pytest.mark.usefixtures("_limits")
def test_new_clients_that_renew_have_a_reserve(cluster: PausingCluster, one: Client) -> None:
    renewal = Op(Kind.RENEW, name="a", token=one.acquire("a").token)
    register(cluster, limits.PAUSED_CLIENTS_MAX + limits.PAUSED_CLIENTS_RESERVE - 2)
    cluster.is_paused = True
    assert why(first_batch(cluster, 1, Op(Kind.ACQUIRE, name="a"))) == (Status.UNREGISTERED, MEMORY)
    assert first_batch(cluster, 2, renewal).status == Status.OK
    assert why(first_batch(cluster, 3, renewal)) == (Status.UNREGISTERED, MEMORY)
    assert first_batch(cluster, 2, renewal).status == Status.OK, "a copy finds its client"


@pytest.mark.usefixtures("_limits")
def test_late_copy_of_a_rejected_first_batch_has_no_effect_after_the_pause(cluster: PausingCluster) -> None:
    register(cluster, limits.PAUSED_CLIENTS_MAX)
    acquire, cluster.is_paused = Op(Kind.ACQUIRE, name="a"), True
    assert first_batch(cluster, 7, acquire).status == Status.UNREGISTERED
    cluster.is_paused = False
    cluster.restart()
    assert first_batch(cluster, 7, acquire).status == Status.UNREGISTERED
    assert first_batch(cluster, 8, acquire).status == Status.OK
