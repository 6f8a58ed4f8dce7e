"""Bugs in the rules of checkpoints, and in moves that leave a hash behind because its marks are too large."""

from msgspec.structs import replace

from holdfast._steps import checkpoint
from holdfast.core import watch_merge
from holdfast_common.protocol.frames import CHECKPOINT, Kind, MarkView, Mode, Status
from holdfast_shard.backup import contents
from holdfast_shard.machine.handlers import acquire, checkpoints, inspection, marks
from holdfast_shard.machine.handlers.checkpoints import Checkpoints
from holdfast_shard.machine.handlers.responses import DONE, NOT_HELD
from holdfast_shard.machine.moves import transfer
from holdfast_shard.machine.moves.search import StragglerSearch
from holdfast_shard.machine.moves.transfer import Transfer
from holdfast_shard.machine.snapshots import row_encoder
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import OFFER

from .moves import within
from .mutant import Mutant, Promise, Selection, patch

_TRACES = "tests/shard/machine/test_model.py::test_machine_matches_reference_on_random_traces"
_MODEL = Selection((f"{_TRACES}[checkpoints_trace-20]", f"{_TRACES}[checkpoints_trace-100]"))
_RULES = Selection(("tests/shard/machine/handlers/test_checkpoints.py",))
_MOVES = Selection(("tests/shard/machine/handlers/test_large_tags.py",))
_BACKUP = Selection(("tests/shard/backup/test_checkpoints.py",))
_PLANS = Selection(("tests/simulation/test_checkpoints.py",))
_RESTORES = Selection(("tests/simulation/test_restores.py",))

_SAVE, _STORE, _DELETE = Checkpoints.save, Checkpoints._store, Checkpoints.delete
_VIEW, _HOLD_ROW, _MOVED_MARK = inspection.lock_view, row_encoder._hold_row, transfer._moved_mark
_STABLE_STATE, _LOAD, _FREE = watch_merge.stable_state, checkpoint.load, LockTable.free_ended_hold


def _nothing(*_):
    return None


def _saves_despite(status, condition):
    """Return a patch with which a hold that meets the condition saves, instead of being refused with ``status``."""

    def save(self, tenant, slot, name, token, options):
        answer, lock = _SAVE(self, tenant, slot, name, token, options), self._lock_table.find(tenant, slot, name)
        holds = [hold for hold in (lock.holders if lock else ()) if condition(hold, token)]
        return self._store(holds[0], options.limit, options.metadata) if answer[0] == status and holds else answer

    return patch(Checkpoints, "save", save)


def _forgets_number(condition):
    def store(self, hold, sequence, data):
        if condition(hold, sequence):
            hold.last_save = 0
        return _STORE(self, hold, sequence, data)

    return patch(Checkpoints, "_store", store)


def _views_with(change):
    return patch(inspection, "lock_view", lambda *arguments, **named: change(_VIEW(*arguments, **named)))


def _among_marks(view):
    saved = view.checkpoint
    return view if saved is None else replace(view, marks=(*view.marks, MarkView(CHECKPOINT, saved.token, 0)))


def _never_restored(view):
    return view if view.checkpoint is None else replace(view, checkpoint=replace(view.checkpoint, restored=False))


def _ends_with_its_holder(self, hold):
    if hold.last_save and (mark := hold.lock.mark(CHECKPOINT)) is not None:
        self.remove_mark(mark)
    _FREE(self, hold)


def _always_needs_quota(self, hold, sequence, data):
    return marks.mark_quota_error(self._lock_table, hold.lock.tenant) or _STORE(self, hold, sequence, data)


def _deletes_all_marks(self, tenant, slot, name):
    answer, lock = _DELETE(self, tenant, slot, name), self._lock_table.find(tenant, slot, name)
    for mark in lock.all_marks() if answer == DONE and lock is not None else ():
        self._lock_table.remove_mark(mark)
    return answer


def _loads_once(monkeypatch):
    loaded = {}

    async def load(transport, name):
        if (transport, name) not in loaded:
            loaded[transport, name] = await _LOAD(transport, name)
        return loaded[transport, name]

    monkeypatch.setattr(checkpoint, "load", load)


def _row_without_number(hold, level, attempts):
    row = _HOLD_ROW(hold, level, attempts)
    return row[:-1] if hold.last_save else row


def _with_short_data(mark, clock):
    row = _MOVED_MARK(mark, clock)
    return replace(row, data=mark.data[:1]) if mark.data else row


def _only_oversized(self, slot, busy):
    return self.oversized_keys(slot, self._movable_locks(slot).keys() - busy)


def _mutant(name, apply, *catchers, breaks=Promise.CHECKPOINT, removes_guard=False):
    return Mutant(f"checkpoints: {name}", breaks, apply, catchers or (_MODEL, _RULES), removes_guard=removes_guard)


MUTANTS = (
    _mutant("an expiry deletes one", patch(LockTable, "free_ended_hold", _ends_with_its_holder)),
    _mutant("any token saves", _saves_despite(NOT_HELD[0], lambda hold, token: hold.token != token), _PLANS, _MODEL),
    _mutant("a revoked hold saves", _saves_despite(Status.CHANGED, lambda hold, token: hold.token == token)),
    _mutant("a revoked session saves", _saves_despite(NOT_HELD[0], lambda hold, _: hold.lease.revoke_reason)),
    _mutant("a shared hold saves", _saves_despite(Status.INVALID, lambda hold, _: hold.mode == Mode.SHARED)),
    _mutant("a delegated hold saves without a recall", patch(checkpoints, "DelegatedHold", type(None))),
    _mutant("a lower number saves", _forgets_number(lambda hold, sequence: sequence < hold.last_save)),
    _mutant("an equal number saves other data", _forgets_number(lambda hold, sequence: sequence == hold.last_save)),
    _mutant("a deletion forgets the number", _forgets_number(lambda hold, _: hold.lock.mark(CHECKPOINT) is None)),
    _mutant("a snapshot lacks the number", patch(row_encoder, "_hold_row", _row_without_number)),
    _mutant("the SDK sends saves side by side", patch(checkpoint, "ALONE", int(Kind.MARK)), _PLANS),
    _mutant("the SDK loads only once", _loads_once, _PLANS),
    _mutant("a view has one among its marks", _views_with(_among_marks)),
    _mutant(
        "a watch ignores a save",
        patch(watch_merge, "stable_state", lambda view: _STABLE_STATE(replace(view, checkpoint=None))), _PLANS,
    ),
    _mutant("its name is cached and delegated", patch(acquire, "CHECKPOINT", OFFER)),
    _mutant("its data has no limit", patch(checkpoints, "length_error", _nothing), breaks=Promise.COUNTED),
    _mutant("a new one needs no quota", patch(checkpoints, "mark_quota_error", _nothing), breaks=Promise.COUNTED),
    _mutant("every save needs quota", patch(Checkpoints, "_store", _always_needs_quota), breaks=Promise.COUNTED),
    _mutant("unmark deletes one", patch(marks, "CHECKPOINT", -1)),
    _mutant("that of a held name is deleted", within(Checkpoints, "delete", LockTable, "is_free", lambda *_: True)),
    _mutant("its deletion removes other marks", patch(Checkpoints, "delete", _deletes_all_marks), breaks=Promise.GATE),
    _mutant("a restored one looks current", _views_with(_never_restored), _RESTORES, _BACKUP),
    _mutant(
        "a backup loses those in transit", patch(contents, "MovedCheckpoint", type(None)), _BACKUP, removes_guard=True,
    ),
    _mutant("a move cuts off their data", patch(transfer, "_moved_mark", _with_short_data), _PLANS),
    _mutant(
        "an oversized hash keeps its slot from moving", patch(Transfer, "surplus_keys", lambda *_: set()), _MOVES,
        _MODEL, breaks=Promise.ANSWERED,
    ),
    _mutant(
        "hashes that fit alone leave together", patch(Transfer, "surplus_keys", _only_oversized), _MODEL, _MOVES,
        breaks=Promise.ANSWERED,
    ),
    _mutant(
        "an oversized hash is paused in vain", patch(Transfer, "oversized_keys", lambda *_: set()), _MOVES,
        breaks=Promise.FREE, removes_guard=True,
    ),
    _mutant(
        "the tenant of an oversized hash is not named", patch(StragglerSearch, "oversized_tenants", lambda _: ()),
        _MOVES, breaks=Promise.ANSWERED, removes_guard=True,
    ),
)  # fmt: skip
