"""Apply one log to the machine and the reference model, and compare all observable state after every entry.

A trace is a list of abstract steps that name a client, a lock and an offset into the past. ``World`` turns them into
operations on locks that are held, awaited, about to expire or long expired, where bugs are most likely.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import product
from typing import Any

import msgspec

from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.frames import (
    CALLER_PER_OPERATION,
    CHECKPOINT,
    CHOSEN_CLIENT_MIN,
    DELETED_VERSION,
    FOLLOWS_SLOT_TABLE_NOT_SDK_HELD,
    HAND_OVER_FLAG,
    NONCE_BYTES,
    REGISTRATION_INDEX,
    SDK_HELD,
    EventKind,
    HoldsView,
    Kind,
    Options,
    QuotaShare,
    Reason,
    Stamped,
    StampedWithCaller,
    Status,
    decode_answer_list,
    decode_group_request,
    encode,
)
from holdfast_common.protocol.levels import COORDINATING_LEVEL, DISTRIBUTED_LEVEL, SPLIT_SLOTS_LEVEL, STAMP_MIN
from holdfast_common.protocol.limits import DELEGATED_TOKENS_MAX, FREED_PER_ENTRY_MAX, SLOTS
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.operations import CHARGED_BY_ROWS
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_shard.machine import Control, EntryResult, Genesis, LockMachine, build_entry
from holdfast_shard.machine.move_records import (
    EndOldClaims,
    ExportNames,
    ExportSlots,
    ImportNames,
    PauseNames,
    PauseSlots,
    decode_import,
)
from holdfast_shard.machine.table.ownership import key_of
from tests.shard.machine import invariants
from tests.shard.machine.beliefs import Belief, Beliefs
from tests.shard.machine.driver import GENESIS, Op, section, stamped
from tests.shard.machine.other_group import OtherGroup
from tests.shard.machine.reference import Answer, Reference
from tests.shard.machine.reference_moves import OTHER_GROUP
from tests.shard.machine.reference_reads import Reads
from tests.shard.machine.steps import (
    NAMES,
    SESSIONS,
    TENANTS,
    Again,
    Allot,
    Delete,
    Do,
    Elect,
    Export,
    Join,
    Look,
    Move,
    Pass,
    Pause,
    Rise,
    Step,
    Stray,
    Swap,
)

FLAGS = (SDK_HELD, 0, SDK_HELD + 3, SDK_HELD + 1, SDK_HELD + DELEGATED_TOKENS_MAX + 1, FOLLOWS_SLOT_TABLE_NOT_SDK_HELD)
"""The token column of an acquire or a claim, by ``Do.back``."""


@dataclass(slots=True)
class Caller:
    number: int
    tenant: int
    seq: int = 0
    watermark: int = 1
    leases: list[int] = field(default_factory=list)
    sessions: list[int] = field(default_factory=list)
    registration: Options | None = None


@dataclass(slots=True)
class Copy:
    """A snapshot in progress, with the state that it must contain and the entries applied since it started."""

    chunks: list[bytes]
    rest: Iterator[bytes]
    pace: int
    digest: bytes
    rows: bytes
    log: list[tuple[int, int, bytes | None]] = field(default_factory=list)


class World:
    def __init__(self, freed_max: int = FREED_PER_ENTRY_MAX, *, compared: bool = True) -> None:
        self.compared = compared
        """Whether to compare with the reference. If false, only the holds that clients rely on are checked."""
        self.genesis = Genesis("cluster", 1, owned_slots(), GENESIS.quota_shares[:2], level=1)
        self.machine = LockMachine(self.genesis)
        self.reference = Reference(freed_max, self.genesis)
        self.index = self.term = self.elapsed = self.real_ms = 0
        self.stamped = 0
        """The latest term whose leader has sent its stamp."""
        self.version = GENESIS.quota_shares[0].version
        self.callers: list[Caller] = []
        self.sent: list[Stamped] = []
        self.pending: list[Stamped] = []
        self.pause = Pause()
        self.tokens: dict[tuple[int, str], list[int]] = {}
        self.copy: Copy | None = None
        self.other_group = OtherGroup()
        self.beliefs = Beliefs(self._holds_of)
        self.seen: dict[str, int] = {}
        self._elect(Elect())
        for tenant in TENANTS:
            self._join(Join(tenant))

    def run(self, steps: Sequence[Step]) -> None:
        for step in steps:
            self.take(step)
        self.end()

    def take(self, step: Step) -> None:
        match step:
            case Do():
                self._do(step)
            case Pass():
                self.elapsed += step.ms
                self.real_ms += step.ms
                if step.noticed:
                    self._close()
            case Again() if self.sent:
                self.pending.append(self.sent[-1 - step.back % len(self.sent)])
                self._close()
            case Elect():
                self._elect(step)
            case Rise():
                self._close()
                self._apply(self.term, [], control=Control(step.level, self._stamp()))
            case Allot():
                self._allot(step)
            case Delete():
                self._tell(QuotaShare(step.tenant, DELETED_VERSION, 0, 0, 0, 0, 0, 0))
            case Pause():
                self.pause = step
            case Join():
                self._join(step)
            case Stray():
                number = self.callers[step.who % len(self.callers)].number if step.who is not None else 0
                op = Op(step.kind, 1, "a", options=Options(quota_share=step.quota_share))
                self.pending.append(stamped(step.tenant, section(number, 1, [op])))
                self._close()
            case Look():
                self._look(step)
            case Move():
                self._move(step)
            case Swap():
                machine = LockMachine(self.genesis)
                machine.restore(list(self.machine.export()))
                if self.copy is not None:
                    self._compare_copy(self.copy)
                self.machine, self.copy = machine, None
                for diary in self.reference.diaries.values():
                    diary.contention.clear()
                self._check_rows()
            case Export():
                if self.copy is not None:
                    self._compare_copy(self.copy)
                digest, rows = self.machine.digest, self.machine.rows_digest()
                export = self.machine.export()
                self.copy = Copy([next(export)], export, step.pace, digest, rows)

    def end(self) -> None:
        """Free the backlog, compare the results of all reads, and check any snapshot in progress."""
        self._close()
        while self.machine.has_backlog:
            self._close()
        for who, caller in enumerate(self.callers):
            for name in range(3):
                self._look(Look(Kind.GET, who, name))
            for back in range(len(caller.leases)):
                self._look(Look(Kind.HOLDS, who, back=back))
            for back in range(min(caller.seq, 8)):
                self._look(Look(Kind.TICKETS, who, back=back))
            self._look(Look(Kind.LIST, who, 3))
            self._look(Look(Kind.SESSIONS, who))
        for tenant in sorted(set(TENANTS)):
            for kind in (Kind.CONTENDED, Kind.JOBS, Kind.QUEUES):
                self._read(Caller(0, tenant), Op(kind))
        for tenant, name in self.tokens:
            self._read(Caller(0, tenant), Op(Kind.HISTORY, 0, name))
        self._check_rows()
        if self.copy is not None:
            self._compare_copy(self.copy)

    def _check_rows(self) -> None:
        if not self.compared:
            return
        invariants.check_rows(self.machine)
        for tenant in set(TENANTS):
            assert self.machine.totals_of(tenant) == Reads(self.reference).totals(tenant), f"totals of tenant {tenant}"

    def _check_owners(self) -> None:
        for tenant, name in product((1, 2), filter(None, NAMES)):
            slot = slot_of(tenant, name)
            is_elsewhere = slot not in self.genesis.slots or self.other_group.has(slot, key_of(tenant, name))
            assert self.machine.has_name(tenant, slot, name) != is_elsewhere, "exactly one group serves each name"

    # Operations.

    def _do(self, step: Do) -> None:
        caller = self.callers[step.who % len(self.callers)]
        is_new = caller.registration is not None and not caller.seq
        if self.reference.client(caller.tenant, caller.number) is None and not (step.unanswered or is_new):
            caller = self._join(Join(caller.tenant), step.who % len(self.callers))
        caller.seq += 1
        op = self._operation(caller, step)
        caller.watermark = max(caller.watermark, caller.seq - step.unanswered)
        stamp = stamped(caller.tenant, section(caller.number, caller.watermark, [op]))
        if caller.registration is not None and caller.seq <= 3:
            stamp.batch.options[REGISTRATION_INDEX] = caller.registration
        if self.reference.level >= COORDINATING_LEVEL and step.who != 2:
            # The third client uses a router that does not know about the new level yet.
            who = CALLER_PER_OPERATION if op.options and op.options.change else f"key{step.who} 10.0.0.{op.seq % 3}"
            stamp = StampedWithCaller(stamp.tenant, stamp.slots, stamp.batch, who)
        self.sent.append(stamp)
        if not step.late:
            self.pending.append(stamp)
        if step.closes:
            self._close()

    def _operation(self, caller: Caller, step: Do) -> Op:
        name = NAMES[step.name]
        op = Op(step.kind, caller.seq, name, 0, 0, step.ttl, step.wait, step.options)
        tokens = self.tokens.get((caller.tenant, name), [])
        if step.kind in (Kind.RELEASE, Kind.END):
            op.wait %= Reason.TIMED_OUT  # The column has the reason of a loss, which the usual waits would never be.
        match step.kind:
            case Kind.OPEN:
                op.options = op.options or Options(session=SESSIONS[step.back % len(SESSIONS)])
                caller.leases.append(op.seq)
                caller.sessions.append(op.seq)
                op.token = step.lease
            case Kind.ACQUIRE | Kind.CLAIM:
                op.lease = back_in(caller.sessions, step.lease - 1) if step.lease else 0
                op.token = FLAGS[step.back]
                if not op.lease:
                    caller.leases.append(op.seq)
            case Kind.MARK if step.lease != CHECKPOINT:
                op.lease, op.token = step.lease, step.back
            case Kind.UNMARK if step.lease == CHECKPOINT:
                op.token = CHECKPOINT
            case Kind.SEAL:
                part = self.reference.session(caller.tenant, op.options.session[:16] if op.options else b"")
                op.token, op.lease = (part.client.number, part.number + step.back // 2) if part else (0, 0)
            case Kind.RELEASE | Kind.PROCLAIM | Kind.FINISH | Kind.MARK:
                op.lease = step.lease
                holders = [hold.token for hold in self.reference.holders((caller.tenant, name))]
                op.token = back_in(holders or tokens if step.back < 2 else tokens, step.back)
            case Kind.CREATE:
                op.token = back_in(tokens, step.back - 1) if step.back else 0
            case Kind.UPDATE:
                key = self.reference.key((caller.tenant, name))
                op.token = (0, min(key.lease.deadline, FOREVER) if key else 1, -1)[step.lease]
                op.lease = back_in(tokens, step.back - 1) if step.back else 0
            case Kind.RENEW:
                op.token = back_in(tokens, step.back)
            case Kind.SETTLE:
                op.lease = (SDK_HELD, 0, HAND_OVER_FLAG)[min(step.lease, 2)]
                op.token = back_in(tokens, step.back)
            case Kind.FORCE | Kind.WITHDRAW:
                op.token = back_in(tokens, step.back - 1) if step.back else 0
            case Kind.KEEPALIVE:
                op.lease = back_in(caller.leases, step.back)
                op.token = self.beliefs.known((caller.tenant, caller.number, op.lease)) if step.lease else step.back
            case Kind.CANCEL:
                op.token = op.seq - 1 - step.back
                op.lease = back_in(caller.sessions, step.lease - 1) if step.lease else 0
            case Kind.END if op.options is None or not op.options.session:
                op.lease = back_in(caller.leases, step.back)
        return op

    def _move(self, step: Move) -> None:
        moving = self.reference.moving
        number = moving.last.move + 1
        slots = tuple(dict.fromkeys(slot_of(tenant, NAMES[name]) for name in step.names for tenant in (1, 2)))
        splits = step.splits and self.reference.level >= SPLIT_SLOTS_LEVEL
        if step.action == "pause" and splits:
            made = PauseNames(number, slots, step.amount)
        elif step.action == "pause":
            made = PauseSlots(number, slots, step.amount, step.end_old_claims)
        elif step.action == "export" and splits:
            made = ExportNames(number, slots, self.genesis.group, OTHER_GROUP)
        elif step.action == "export":
            made = ExportSlots(number, slots, step.end_old_claims)
        elif step.action == "end":
            made = EndOldClaims(moving.claims_to_end or number)
        elif splits:
            self._close()  # The import has the ages of request ids, so no time may pass before it is applied.
            staying = {key_of(tenant, NAMES[name]) for name in step.names if NAMES[name] for tenant in (1, 2)}
            made = self.other_group.return_names(moving.last.move + 1, step.amount, staying, self.machine.clock_ms)
        elif self.other_group.exports and not any(batch.tenant == 0 for batch in self.pending):
            made = self.other_group.return_slots(number, step.amount)
        else:
            return
        self.sent.append(stamped(0, section(0, 0, [Op(Kind.MOVE, options=Options(change=encode(made)))])))
        self.pending.append(self.sent[-1])
        if step.closes or isinstance(made, ExportSlots | ExportNames | ImportNames):
            self._close()

    def _elect(self, step: Elect) -> None:
        self._close()
        self.term, old, self.elapsed = self.term + 1, (self.term, self.elapsed), 0
        self._apply(None, [])
        if step.straggler:
            late = self.sent[-1:]
            self._apply(old[0], [late], old[1] + 5000)

    def _allot(self, step: Allot) -> None:
        self.version += step.newer
        share = QuotaShare(step.tenant, self.version, step.held, step.waiters, step.sessions, *step.limits)
        self._tell(share, step.hands_over)

    def _tell(self, quota_share: QuotaShare, hands_over: bool = False) -> None:
        op = Op(Kind.ALLOT, options=Options(quota_share=quota_share, mode=int(hands_over)))
        self.pending.append(stamped(0, section(0, 0, [op])))
        self._close()

    def _join(self, step: Join, instead: int | None = None) -> Caller:
        """Register a new client, or re-register one that has expired."""
        self._close()
        if self.reference.level >= DISTRIBUTED_LEVEL and self.index % 4:
            registration = Options(request=self.index.to_bytes(NONCE_BYTES), limit=1 + self.real_ms)
            caller = Caller(CHOSEN_CLIENT_MIN + self.index, step.tenant, registration=registration)
        else:
            answers = self._apply(self.term, [[stamped(step.tenant, section(0, 0, [Op(Kind.REGISTER)]))]])
            caller = Caller(answers[0][0][0][1], step.tenant)
        if instead is None:
            self.callers.append(caller)
        else:
            self.callers[instead] = caller
        return caller

    # Entries.

    def _close(self) -> None:
        """Apply the pending batches as one entry, with two batches per group request."""
        frames = [self.pending[at : at + 2] for at in range(0, len(self.pending), 2)]
        if (tenants := list(self.pause.tenants)) and frames:
            frames.insert(0, decode_group_request(pause_request(tenants, self.pause.restricted)))
        self.pending = []
        control = None
        if self.reference.level >= 2 and self.stamped < self.term:
            control, self.stamped = Control(0, self._stamp()), self.term
        self._apply(self.term, frames, control=control)

    def _stamp(self) -> int:
        """Return a stamp from a wall clock that is sometimes behind."""
        return STAMP_MIN + self.real_ms // 1000 + self.term % 3

    def _apply(
        self,
        stamp: int | None,
        frames: list[list[Stamped]],
        elapsed_ms: int | None = None,
        control: Control | None = None,
    ) -> list[list[list[Answer]]]:
        self.index += 1
        elapsed_ms = self.elapsed if elapsed_ms is None else elapsed_ms
        encoded_frames = [encode(frame) for frame in frames]
        payload = None if stamp is None else build_entry(stamp, elapsed_ms, encoded_frames, control)
        exported, last_move = self.machine.exported, self.reference.moving.last.move
        moved = self.machine._lock_table.moves.last.move
        result = self.machine.apply(self.index, self.term, payload)
        expected = self.reference.apply(self.term, stamp, elapsed_ms, frames, control)
        if self.copy is not None:
            self._take_chunks(self.copy, payload)
        answers = [[plain(answers) for answers in decode_answer_list(data)] for data in result.answers]
        if self.compared:
            self._agree(answers, result, expected)
        if result.refused:
            return []
        self._learn(frames, answers)
        is_new = self.machine.exported is not exported and decode_import(self.machine.exported).move > moved
        if is_new and decode_import(self.machine.exported).slots:
            self.other_group.take(decode_import(self.machine.exported), self.machine.clock_ms)
        if self.compared and self.reference.moving.last.move != last_move:
            invariants.check_rows(self.machine)
            self._check_owners()
        # Use real time, because the group clock may pause but must never run faster.
        self.beliefs.told(self.real_ms, frames, answers, result.events, self.reference.level)
        for belief in self.beliefs.living(self.real_ms):
            is_safe = self._is_held(belief) or self._is_never_granted(belief, frames, answers, result)
            assert is_safe, f"somebody still counts on {belief}"
        return answers

    def _agree(
        self,
        answers: list[list[list[Answer]]],
        result: EntryResult,
        expected: tuple[list[list[list[Answer]]], list[object]] | None,
    ) -> None:
        assert result.refused == (expected is None), "an entry is refused by its stamp alone"
        if expected is not None:
            assert answers == expected[0], "answers"
            assert [msgspec.structs.astuple(event) for event in result.events] == expected[1], "events"
            self._compare()

    def _is_held(self, belief: Belief) -> bool:
        body = section(0, 0, [Op(Kind.CHECK, 0, belief.name, token=belief.token)])
        answers = decode_answer_list(self.machine.read(encode([stamped(belief.tenant, body)])))[0]
        # The group does not know which token of a delegated hold is in use.
        is_owned = self.machine.has_name(belief.tenant, slot_of(belief.tenant, belief.name), belief.name)
        return is_owned and answers.statuses in (bytes([Status.OK]), bytes([Status.MOVED]))

    def _is_never_granted(
        self, belief: Belief, frames: list[list[Stamped]], answers: list[list[list[Answer]]], result: EntryResult
    ) -> bool:
        """Return whether an erased lock is out of reach: this entry has granted its tenant nothing, no late quota share
        can revive the tenant, and the group that has the name knows of the deletion."""
        tenant = belief.tenant
        granted = [event for event in result.events if (event.tenant, event.kind) == (tenant, EventKind.GRANTED)]
        accepted = [
            kind
            for stamps, parts in zip(frames, answers, strict=True)
            for stamp, part in zip(stamps, parts, strict=True)
            for kind, answer in zip(stamp.batch.kinds, part, strict=True)
            if (stamp.tenant, answer[0]) == (tenant, Status.OK)
        ]
        is_deleted = self.machine._lock_table.quota_share(tenant).version == DELETED_VERSION
        is_here = self.machine.has_name(tenant, slot_of(tenant, belief.name), belief.name)
        is_known = is_deleted and (is_here or tenant in self.other_group.deleted)
        return self.reference.level >= 11 and is_known and not granted and not accepted

    def _holds_of(self, tenant: int, client: int, lease: int) -> HoldsView:
        body = section(client, 0, [Op(Kind.HOLDS, lease=lease)])
        answers = decode_answer_list(self.machine.read(encode([stamped(tenant, body)])))[0]
        return msgspec.convert(answers.details[0], HoldsView)

    def _learn(self, frames: list[list[Stamped]], answers: list[list[list[Answer]]]) -> None:
        for stamps, parts in zip(frames, answers, strict=True):
            for stamp, part in zip(stamps, parts, strict=True):
                for name, kind, (status, token, *_) in zip(stamp.batch.names, stamp.batch.kinds, part, strict=True):
                    self._count(f"{Kind(kind).name} {Status(status).name}")
                    if token and kind == Kind.ACQUIRE:
                        self._token(stamp.tenant, name, token)
        for hold in self.reference.holds:
            for token in range(hold.token, max(hold.last_token, hold.token) + 1):
                self._token(*hold.name, token)

    def _token(self, tenant: int, name: str, token: int) -> None:
        tokens = self.tokens.setdefault((tenant, name), [])
        if token not in tokens:
            tokens.append(token)

    def _count(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1

    # Comparing reads and counts.

    def _compare(self) -> None:
        machine, reference = self.machine, self.reference
        assert (machine.clock_ms, machine.stamp) == (reference.clock, reference.stamp)
        status = machine.move_status()
        assert (status.last, status.claims_to_end) == (reference.moving.last, reference.moving.claims_to_end)
        assert status.stragglers == len(reference.moving.kept())
        assert machine.has_backlog or not reference.backlog(), "a leader goes on until nothing is left"
        counted = {tenant: counts for tenant, counts in machine._inspection.tenants() if tenant in TENANTS}
        for tenant, counts in counted.items():
            assert counts == {
                "held": reference.held(tenant),
                "waiters": reference.waiting(tenant),
                "sessions": reference.counted_sessions(tenant),
            }, f"counts of tenant {tenant}"
        assert machine.counts()["clients"] == len(reference.clients)
        for caller in self.callers:
            for tenant in (1, 2):
                assert machine.has_client(tenant, caller.number) == (
                    reference.client(tenant, caller.number) is not None
                )
        known = {*reference.allotted, *reference.client_numbers, *reference.choosers}
        assert set(machine.tenant_numbers()) == known, "a tenant that is gone leaves no row"
        due, true = machine.due_ms(), reference.due()
        assert (due is None) == (true is None)
        if true is not None and true <= reference.clock:  # A deleted tenant waits for its keys to be freed.
            assert machine.has_backlog
            return
        assert due is None or true is None or reference.clock < due <= true, "the next deadline is never slept through"

    def _look(self, step: Look) -> None:
        caller = self.callers[step.who % len(self.callers)]
        name = "" if step.kind == Kind.LIST and step.name == 3 else NAMES[step.name]
        tokens = self.tokens.get((caller.tenant, name), [])
        op = Op(step.kind, 0, name, options=Options(limit=step.limit))
        if step.kind == Kind.CHECK:
            op.token = back_in(tokens, step.back)
        elif step.kind == Kind.HOLDS:
            op.lease = back_in(caller.leases, step.back)
            op.options = Options(session=SESSIONS[step.name % 3] if step.limit else b"")
        elif step.kind == Kind.TICKETS:
            op.token = max(caller.seq - step.back, 0)
            op.lease = 0 if step.limit else back_in(caller.sessions, 0)
        for _ in range(4):
            answer = self._read(caller, op)
            recalls = self.machine.take_recalls()
            if recalls:
                # The leader proposes the recalls with the next entry.
                self._close()
                self._apply(self.term, [decode_group_request(recall) for recall in recalls])
            cursor = answer[3][1] if step.kind in (Kind.LIST, Kind.SESSIONS) and isinstance(answer[3], list) else ""
            if not cursor:
                return
            op.options = Options(limit=step.limit, cursor=cursor)

    def _read(self, caller: Caller, op: Op) -> Answer:
        body = section(caller.number, 1, [op])
        answer = plain(decode_answer_list(self.machine.read(encode([stamped(caller.tenant, body)])))[0])[0]
        if op.kind in CHARGED_BY_ROWS:
            answer = (answer[0], 0, *answer[2:])  # the number of rows scanned is an implementation detail
        expected = encoded(Reads(self.reference).read(caller.tenant, body)[0])
        assert answer == expected or not self.compared, f"{Kind(op.kind).name} {op}"
        return answer

    # Snapshots.

    def _take_chunks(self, copy: Copy, payload: bytes | None) -> None:
        copy.log.append((self.index, self.term, payload))
        for _ in range(copy.pace):
            chunk = next(copy.rest, None)
            if chunk is None:
                return
            copy.chunks.append(chunk)

    def _compare_copy(self, copy: Copy) -> None:
        copy.chunks += copy.rest
        restored = LockMachine(self.genesis)
        restored.restore(copy.chunks)
        assert (restored.digest, restored.rows_digest()) == (copy.digest, copy.rows), "a snapshot shows one index"
        for entry in copy.log:
            restored.apply(*entry)
        assert restored.digest == self.machine.digest
        assert restored.rows_digest() == self.machine.rows_digest()
        assert restored.counts() == self.machine.counts()


@cache
def owned_slots() -> tuple[int, ...]:
    """Return all slots except those of the name "elsewhere"."""
    stamps = [stamped(tenant, section(0, 0, [Op(Kind.ACQUIRE, 0, "elsewhere")])) for tenant in set(TENANTS)]
    foreign = {int.from_bytes(stamp.slots, "little") for stamp in stamps}
    return tuple(slot for slot in range(SLOTS) if slot not in foreign)


def back_in(numbers: list[int], back: int) -> int:
    return numbers[-1 - back % len(numbers)] if numbers else 0


def plain(answers: Any) -> list[Answer]:
    """Convert the response columns to rows, without the error messages."""
    rows = zip(answers.statuses, answers.tokens, answers.deadlines, strict=True)
    return [
        (status, token, deadline, None if status == Status.INVALID else answers.details.get(at))
        for at, (status, token, deadline) in enumerate(rows)
    ]


def encoded(answer: Answer) -> Answer:
    """Return the response as a client decodes it, with enums as integers."""
    status, token, deadline, detail = msgspec.msgpack.decode(encode(answer))
    return (status, token, deadline, detail)


def failure(steps: list[Step], freed_max: int) -> Exception | None:
    try:
        World(freed_max).run(steps)
    except Exception as error:  # noqa: BLE001 - whatever the machine raises is what is looked for
        return error
    return None


def shortened(steps: list[Step], freed_max: int) -> tuple[list[Step], Exception]:
    """Remove the steps that a failing trace does not need in order to fail. Return the shorter trace and its error."""
    error = failure(steps, freed_max)
    assert error is not None, "the trace fails"
    size = len(steps) // 2
    while size:
        before, at = len(steps), 0
        while at < len(steps):
            without = steps[:at] + steps[at + size :]
            found = failure(without, freed_max)
            if found is None:
                at += size
            else:
                steps, error = without, found
        # Repeat, because removing a step can make an earlier step unnecessary.
        if len(steps) == before or size > 1:
            size //= 2
    return steps, error
