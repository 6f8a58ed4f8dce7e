"""Mutants of the group clock, exactly-once delivery and snapshots."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast_common.protocol.frames import Loss
from holdfast_shard.machine import base
from holdfast_shard.machine.base import BaseMachine, Entry, parse_entry
from holdfast_shard.machine.handlers import dispatch
from holdfast_shard.machine.handlers.expiry import Expiry
from holdfast_shard.machine.handlers.release import Release
from holdfast_shard.machine.snapshots import row_loader, writer
from holdfast_shard.machine.snapshots.writer import Export
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import (
    Answer,
    Client,
    Hold,
    Lock,
    Waiter,
)
from holdfast_shard.machine.table.timers import GroupTimers, Timed

from .seeding import Mutants

MUTANTS = Mutants()


# Time and epochs.


@MUTANTS.add
def epoch_check_off(monkeypatch: pytest.MonkeyPatch) -> None:
    class AnyTerm(int):
        def __ne__(self, other: object) -> bool:
            return False

    real = parse_entry

    def parse_any(payload: bytes) -> Entry | None:
        parsed = real(payload)
        return parsed and (AnyTerm(parsed[0]), *parsed[1:])

    monkeypatch.setattr(base, "parse_entry", parse_any)


@MUTANTS.add
def expiry_on_the_leaders_stopwatch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BaseMachine, "clock_at", lambda self, elapsed_ms: max(self.clock_ms, elapsed_ms))


@MUTANTS.add
def clock_moves_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BaseMachine, "clock_at", lambda self, elapsed_ms: elapsed_ms)


@MUTANTS.add
def base_counted_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    def reading_ms(self: BaseMachine, elapsed_ms: int) -> int:
        return max(self.clock_ms, 2 * self.term_start_ms + elapsed_ms)

    monkeypatch.setattr(BaseMachine, "clock_at", reading_ms)


@MUTANTS.add
def passed_on_before_all_is_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Expiry.expire

    def expire(self: Expiry, due: list[Timed]) -> None:
        for item in due:
            real(self, [item])
            self.free_ended()

    monkeypatch.setattr(Expiry, "expire", expire)


@MUTANTS.add
def deadline_slept_through(monkeypatch: pytest.MonkeyPatch) -> None:
    real = GroupTimers.next_due

    def next_due(self: GroupTimers) -> int | None:
        due = real(self)
        return due and due + 1000

    monkeypatch.setattr(GroupTimers, "next_due", next_due)


@MUTANTS.add
def wait_deadline_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    real = LockTable.enqueue

    def enqueue(self: LockTable, lock: Lock, waiter: Waiter) -> None:
        waiter.deadline += 1 << 40
        real(self, lock, waiter)

    monkeypatch.setattr(LockTable, "enqueue", enqueue)


@MUTANTS.add
def lock_delay_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LockTable, "_start_lock_delay", lambda self, lock, delay: None)


@MUTANTS.add
def freed_without_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Expiry.free_ended

    def settle(self: Expiry) -> None:
        self._lock_table.frees_left = 1 << 20
        real(self)

    monkeypatch.setattr(Expiry, "free_ended", settle)


# Exactly once.


@MUTANTS.add
def answers_not_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    class Forgetful(dict[int, Answer]):
        def __setitem__(self, seq: int, answer: Answer) -> None:
            pass

    real = Client.__init__

    def init(self: Client, *given: Any) -> None:
        real(self, *given)
        self.answers = Forgetful()

    monkeypatch.setattr(Client, "__init__", init)


@MUTANTS.add
def late_acquire_after_release(monkeypatch: pytest.MonkeyPatch) -> None:
    real = dispatch._raise_watermark

    def raise_watermark(client: Client, watermark: int) -> None:
        real(client, watermark)
        client.watermark = 1

    monkeypatch.setattr(dispatch, "_raise_watermark", raise_watermark)


@MUTANTS.add
def late_release_takes_a_later_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Release.release

    def release(
        self: Release, client: Client, slot: int, name: str, token: int, on_behalf: int, loss: Loss | None = None
    ) -> Answer:
        lock = self._lock_table.find(client.tenant, slot, name)
        if lock is not None and lock.holders and lock.find_hold(token) is None:
            token = lock.holders[0].token
        return real(self, client, slot, name, token, on_behalf, loss)

    monkeypatch.setattr(Release, "release", release)


@MUTANTS.add
def cancel_before_acquire_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Release.cancel

    def cancel(self: Release, client: Client, *args: Any, acquire_seq: int) -> Answer:
        came_first = acquire_seq not in client.answers
        answer = real(self, client, *args, acquire_seq=acquire_seq)
        if came_first:
            client.answers.pop(acquire_seq, None)
        return answer

    monkeypatch.setattr(Release, "cancel", cancel)


@MUTANTS.add
def cancelled_ticket_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Release._find_acquire

    def find(self: Release, *given: Any) -> Hold | Waiter | None:
        found = real(self, *given)
        return None if isinstance(found, Waiter) else found

    monkeypatch.setattr(Release, "_find_acquire", find)


# Snapshots.


@MUTANTS.add
def piece_written_after_its_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Export, "lock", lambda self, tenant, slot, name: None)


@MUTANTS.add
def snapshot_without_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    real = writer.client_row

    monkeypatch.setattr(writer, "client_row", lambda client, answers: real(client, []))


@MUTANTS.add
def snapshot_without_what_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "_unfreed_items", lambda lock_table: [])


@MUTANTS.add
def restored_waiters_never_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    real = row_loader.RowLoader._load_waiter

    def waiter(self: row_loader.RowLoader, lock: Lock, row: Any) -> None:
        real(self, lock, row)
        assert lock.queue is not None
        lock.tenant.timers.discard(next(reversed(lock.queue)))

    monkeypatch.setattr(row_loader.RowLoader, "_load_waiter", waiter)
