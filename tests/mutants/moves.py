"""Bugs in the lock machine's guards for moving slots."""

from msgspec.structs import replace

from holdfast_shard.machine.handlers.backlog import Backlog
from holdfast_shard.machine.handlers.dispatch import Dispatcher
from holdfast_shard.machine.handlers.responses import RETRY
from holdfast_shard.machine.move_records import MovedCounter
from holdfast_shard.machine.moves import busy, transfer
from holdfast_shard.machine.moves.steps import Moves
from holdfast_shard.machine.moves.transfer import Transfer
from holdfast_shard.machine.moves.whole_slots import WholeSlotMoves
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import DelegatedHold

from .mutant import Mutant, Promise, Selection, patch

_MOVES = Selection(("tests/shard/machine/handlers/test_moves.py",))
_SIMULATED = Selection(("tests/simulation/test_slot_moves.py",))
_APPLY, _EXPORT_MARKS, _PAUSE = Moves.apply, Transfer._export_marks, WholeSlotMoves._pause


def _nothing(*_):
    return None


def _pins_unless(is_overlooked):
    return patch(busy, "_is_busy", lambda lock_table, lock: not lock_table.is_free(lock) and not is_overlooked(lock))


def within(mover, step, owner, name, replacement):
    """Return a patch that replaces ``owner.name`` only while the method ``step`` of ``mover`` runs."""

    def apply(monkeypatch):
        real = getattr(mover, step)

        def method(self, *arguments):
            with monkeypatch.context() as inner:
                inner.setattr(owner, name, replacement)
                return real(self, *arguments)

        monkeypatch.setattr(mover, step, method)

    return apply


def _pauses_for_ever(self, step):
    status = _PAUSE(self, step)
    self._lock_table.moves.pause = replace(self._lock_table.moves.pause, until=1 << 60)
    return status


def _forgets_the_export(self, step):
    self._lock_table.moves.exported = b""
    return _PAUSE(self, step)


def _takes_late_steps(self, payload):
    state = self._lock_table.moves
    state.last = replace(state.last, move=0)
    return _APPLY(self, payload)


def _counts_first_tokens(self, numbers):
    """Export the first token of the last hold, instead of the end of its range."""
    tenants = self._lock_table.tenants
    firsts = {number: [ended[1] for ended in tenant.stats.ended_holds()] for number, tenant in tenants.items()}
    return [MovedCounter(number, max(tokens)) for number, tokens in sorted(firsts.items()) if tokens]


def _marks_with_deadlines(self, locks):
    clock = self._lock_table.clock
    marks = _EXPORT_MARKS(self, locks)
    return [(order, replace(row, remaining_ms=row.remaining_ms and row.remaining_ms + clock)) for order, row in marks]


def _mutant(name, breaks, apply, *first):
    return Mutant(name, breaks, apply, (*first, _MOVES), removes_guard=True)


MUTANTS = (
    _mutant(
        "a hold does not pin its slot", Promise.ONE_HOLDER,
        _pins_unless(lambda lock: lock.held and not isinstance(lock.held, DelegatedHold)), _SIMULATED,
    ),
    _mutant(
        "a delegated hold does not pin its slot", Promise.ONE_HOLDER,
        _pins_unless(lambda lock: isinstance(lock.held, DelegatedHold)), _SIMULATED,
    ),
    _mutant("a lock delay does not pin its slot", Promise.FULL_TIME, _pins_unless(lambda lock: lock.held is None)),
    _mutant("a pause does not end by itself", Promise.FREE, patch(WholeSlotMoves, "_pause", _pauses_for_ever)),
    _mutant("a late step of a move counts", Promise.ONE_HOLDER, patch(Moves, "apply", _takes_late_steps)),
    _mutant("MOVED is not remembered", Promise.REJECTED, patch(Dispatcher, "_refuse_unserved_name", lambda *_: RETRY)),
    _mutant(
        "an export precedes serving claims", Promise.ONE_HOLDER,
        within(WholeSlotMoves, "_export", Backlog, "grant_freed_locks", _nothing),
    ),
    _mutant("an export is not kept until the next", Promise.KEPT, patch(WholeSlotMoves, "_pause", _forgets_the_export)),
    _mutant("an export has no token counters", Promise.TOKENS_RISE, patch(Transfer, "_export_counters", lambda *_: [])),
    _mutant(
        "an export's counters omit delegated ranges", Promise.TOKENS_RISE,
        patch(Transfer, "_export_counters", _counts_first_tokens),
    ),
    _mutant("marks do not move", Promise.GATE, patch(Transfer, "_export_marks", lambda *_: []), _SIMULATED),
    _mutant(
        "marks move with the source's deadlines", Promise.WINDOW,
        patch(Transfer, "_export_marks", _marks_with_deadlines), _SIMULATED,
    ),
    _mutant(
        "exported offers stay listed", Promise.ONE_HOLDER,
        within(Transfer, "_drop_rows", LockTable, "_unindex_offer", _nothing),
    ),
    _mutant("imported offers wake no claims", Promise.WORK, patch(Transfer, "_serve_offers", _nothing)),
    _mutant("an old share undoes an export", Promise.COUNTED, patch(transfer, "version_after_move", lambda _: 0)),
    _mutant("claims of 0.4.0 do not stop exports", Promise.WORK, patch(LockTable, "record_legacy_claimer", _nothing)),
)  # fmt: skip
