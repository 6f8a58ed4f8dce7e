"""Tests that an administrative request that is retried with the same request id is executed exactly once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from holdfast_common.protocol.admin.requests import BROKEN_TOKENS_MAX, BreakLock, Done, EndSession
from holdfast_common.protocol.changes import AuditRecord, Note
from holdfast_common.protocol.errors import Code, Conflict, HoldfastError, NotFound, OutcomeUnknown
from holdfast_common.protocol.frames import EventKind, Kind, decode_answer_list, decode_group_request, encode
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from holdfast_common.protocol.messages import GroupRecord, GroupRole, Msg, Refusal
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.admin.locks import LockAdmin, PriorStateReader
from holdfast_router.dispatch.records import Outcome, PendingBatch
from holdfast_router.meta.client import InternalCall, InternalClient, MetadataClient
from holdfast_router.meta.directory import Directory
from holdfast_shard.machine import MetaMachine, build_entry
from tests.router.heartbeats import heartbeat
from tests.shard.machine.driver import Client, Cluster
from tests.support.tenants import TENANT_KEY, TENANTS, meta_of

ADMIN = Principal(1, TENANT_KEY.split("_")[1], KeyRole.ADMIN)
FIRST, SECOND = b"1" * 16, b"2" * 16
SESSION = b"s" * 16


def _groups(tenant: int) -> list[int]:
    return [1]


def _place(tenant: int, name: str) -> tuple[int, int]:
    return 1, slot_of(tenant, name)


class Service:
    """The state machines of a lock group and the meta group, with routers whose requests can be lost or delayed."""

    def __init__(self) -> None:
        self.locks = Cluster()
        record = meta_of(*TENANTS)
        groups = tuple(GroupRecord(number, (1,)) for number in (0, 1))
        self.meta = MetaMachine(type(record)(1, record.cluster, (), groups, record.table, record.tenants))
        self.meta.apply(1, 1, None)
        self.lost: set[int] = set()
        """The operation kinds that are not delivered."""
        self.late: list[bytes] = []
        """The requests that were not delivered, so that a test can deliver them late."""
        self.roles = [GroupRole(1, 1, 1, True, NEWEST)]
        self._drawn = 0
        self.metadata: list[MetadataClient] = []

    def router(self) -> LockAdmin:
        """Return a new router that shares no state with the other routers."""
        loop = asyncio.get_running_loop()
        directory = Directory(loop.time)
        directory.apply_record(self.meta.record)
        directory.on_beat(heartbeat())
        internal = InternalClient(self._submit, loop.time)
        self.metadata.append(MetadataClient(internal, directory, self._draw))
        state_before = PriorStateReader(internal, _groups, _place)
        return LockAdmin(internal, self.metadata[-1], state_before, _groups, _place, None, lambda: self.roles)

    def _draw(self, size: int) -> bytes:
        self._drawn += 1
        return self._drawn.to_bytes(size, "big")

    def _submit(self, group: int, batch: PendingBatch) -> None:
        assert isinstance(batch.caller, InternalCall)
        frame = b"\x91" + batch.body
        (stamped,) = decode_group_request(frame)
        if self.lost & set(stamped.batch.kinds):
            self.late.append(frame)
            batch.caller.set_outcome(Outcome(batch, None, Refusal(Code.OUTCOME_UNKNOWN, "the router died")))
            return
        if batch.kind == Msg.READ:
            (answers,) = decode_answer_list(self.locks.machine.read(frame))
            batch.caller.set_outcome(Outcome(batch, encode(answers)))
            return
        batch.caller.set_outcome(Outcome(batch, encode(self.apply(group, frame))))

    def apply(self, group: int, frame: bytes) -> object:
        if group == 1:
            result = self.locks.entry(frame)
        else:
            result = self.meta.apply(self.meta.applied_index + 1, 1, build_entry(1, 10, [frame]))
        (answers,) = decode_answer_list(result.answers[0])
        return answers

    async def audit(self) -> list[AuditRecord]:
        """Return all audit records, after waiting for the pending ones to be written."""
        while any(metadata._ending for metadata in self.metadata):
            await asyncio.sleep(0)
        return [kept.record for kept in self.meta.tenancy.audit.tail]


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    made = Service()
    yield made
    for metadata in made.metadata:
        metadata.close()


@pytest.fixture
def one(service: Service) -> Client:
    return service.locks.client()


@pytest.fixture
def two(service: Service) -> Client:
    return service.locks.client()


async def broken(router: LockAdmin, number: bytes, name: str = "a") -> Done:
    return await router.break_lock(ADMIN, "a:1", TENANTS[1], BreakLock(name, now=True), number)


async def ended(router: LockAdmin, number: bytes) -> Done:
    return await router.end_session(ADMIN, "a:1", TENANTS[1], EndSession(SESSION.hex()), number)


async def test_retried_break_does_not_affect_next_holder(service: Service, one: Client, two: Client) -> None:
    one.acquire("a")
    assert await broken(service.router(), FIRST) == Done("a")
    token = two.acquire("a").token
    assert await broken(service.router(), FIRST) == Done("a")
    assert two.check("a", token)
    records = await service.audit()
    assert [record.before for record in records] == [{"holders": "token 1 exclusive", "waiters": "0"}, {}]
    assert [(record.action, record.after) for record in records] == [
        ("lock.break", {"now": "yes"}), ("lock.break", {"now": "yes", "outcome": "done"}),
    ]  # fmt: skip
    assert await broken(service.router(), SECOND) == Done("a")
    assert not two.check("a", token), "a new request id breaks the lock again"


@pytest.mark.parametrize("now", [False, True])
async def test_break_of_the_most_tokens_and_its_retry_spare_all_other_holders(
    service: Service, one: Client, two: Client, now: bool
) -> None:
    tokens = [one.shared("a").token for _ in range(BROKEN_TOKENS_MAX)]
    unnamed = two.shared("a").token
    two.acquire("a", wait=5000)
    for _ in range(2):
        request = BreakLock("a", token=tokens, now=now)
        assert await service.router().break_lock(ADMIN, "a:1", TENANTS[1], request, FIRST) == Done("a")
    assert [event.token for event in service.locks.take_events(EventKind.LOST)] == tokens
    assert two.check("a", unnamed)
    assert service.locks.machine.usage_of(1)[:2] == (1 if now else 1 + len(tokens), 1), "the writer still waits"


async def test_retried_break_of_free_lock_does_not_affect_later_holder(service: Service, one: Client) -> None:
    for _ in range(2):
        with pytest.raises(NotFound, match="not held"):
            await broken(service.router(), FIRST)
        one.acquire("a")
    assert service.locks.machine.counts()["held"] == 1


async def test_break_that_was_audited_but_lost_is_executed_once_on_retry(
    service: Service, one: Client, two: Client
) -> None:
    one.acquire("a")
    service.lost = {Kind.FORCE}
    with pytest.raises(OutcomeUnknown):
        await broken(service.router(), FIRST)
    service.lost = set()
    assert await broken(service.router(), FIRST) == Done("a")
    token = two.acquire("a").token
    (late,) = service.late
    service.apply(1, late)
    assert await broken(service.router(), FIRST) == Done("a")
    assert two.check("a", token), "neither the late first attempt nor the third attempt may break the lock"


async def test_retry_of_ending_a_session_at_once_spares_the_next_holder(
    service: Service, one: Client, two: Client
) -> None:
    request = EndSession(SESSION.hex(), now=True)
    one.acquire("a", lease=one.open(SESSION))
    await service.router().end_session(ADMIN, "a:1", TENANTS[1], request, FIRST)
    service.locks.pass_time(1)
    token = two.acquire("a", lease=two.open(SESSION)).token
    await service.router().end_session(ADMIN, "a:1", TENANTS[1], request, FIRST)
    assert two.check("a", token)


async def test_retry_of_ending_a_session_returns_the_first_result_and_spares_the_reopened_session(
    service: Service, one: Client, two: Client
) -> None:
    one.open(SESSION, ttl=1000)
    assert await ended(service.router(), FIRST) == Done(SESSION.hex())
    assert (await service.audit())[0].before == {"locks": "0", "waiting": "0"}
    service.locks.pass_time(1000)
    two.open(SESSION)
    assert await ended(service.router(), FIRST) == Done(SESSION.hex())
    assert [row[0] for row in two.look(Kind.SESSIONS).detail[0]] == [SESSION]
    assert two.keepalive(1).status == 0, "a session that was reopened with the same id must survive"
    assert await ended(service.router(), SECOND) == Done(SESSION.hex())


async def test_request_id_reused_for_different_request_is_rejected(service: Service, one: Client) -> None:
    one.acquire("a")
    router = service.router()
    note = await service.metadata[0].write_audit(ADMIN, "a:1", Note(1, "lock.break", "b"))
    note("done")
    used = next(iter(service.meta.tenancy._answers))
    with pytest.raises(Conflict, match="use a new id"):
        await broken(router, used)
    assert service.locks.machine.counts()["held"] == 1


async def test_retry_after_client_registration_expired_has_unknown_outcome(service: Service, one: Client) -> None:
    one.acquire("a")
    await broken(service.router(), FIRST)
    service.locks.pass_time(CLIENT_IDLE_MS)
    service.locks.client().acquire("a")
    with pytest.raises(HoldfastError) as caught:
        await broken(service.router(), FIRST)
    assert type(caught.value) is OutcomeUnknown
    assert service.locks.machine.counts()["held"] == 1
