"""Bugs in the nodes' guards for slots that move without their busy names, and for backups of such slots."""

from msgspec.structs import replace

from holdfast_common.protocol.names import hash_of
from holdfast_common.protocol.redirects import SLOT_OWNER
from holdfast_shard.backup import contents
from holdfast_shard.backup.contents import BackupContents, SnapshotIndex
from holdfast_shard.machine import meta
from holdfast_shard.machine.handlers import dispatch
from holdfast_shard.machine.handlers.backlog import Backlog
from holdfast_shard.machine.move_records import MovedCounter
from holdfast_shard.machine.moves import busy, search, splitting
from holdfast_shard.machine.moves.splitting import SplittingMoves
from holdfast_shard.machine.moves.transfer import Transfer
from holdfast_shard.machine.moves.whole_slots import WholeSlotMoves
from holdfast_shard.machine.snapshots import writer
from holdfast_shard.machine.table import ownership
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.ownership import Ownership
from holdfast_shard.machine.table.request_ids import RequestIds
from holdfast_shard.machine.table.rows import Client
from holdfast_shard.node.control.slot_plan import SlotPlan

from .moves import within
from .mutant import Mutant, Promise, Selection, patch, patches

_MACHINE = Selection(("tests/shard/machine/handlers/test_stragglers.py",))
_TENANTS = Selection((f"{_MACHINE.tests[0]}::test_tenants_with_one_hash_are_paused_and_redirected_apart",))
_MODEL = Selection(("tests/shard/machine/test_model.py::test_machine_matches_reference_on_random_traces",))
_META = Selection(("tests/shard/machine/meta_state/test_slot_moves.py",))
_CONTROLLER = Selection(("tests/shard/node/control/test_slot_plan.py", "tests/shard/node/control/test_slot_mover.py"))
_BACKUP = Selection(("tests/shard/backup/test_stragglers.py",))

_BUILD_EXPORT, _TAKE, _UNCHANGED = SplittingMoves._build_export, SplittingMoves.take, SplittingMoves._unchanged_slots
_WHOLE_STEP, _PLAN, _INDEX = WholeSlotMoves.apply, SlotPlan.__init__, SnapshotIndex.__init__
_IS_VALID_MOVE = meta.is_valid_move


def _nothing(*_):
    return None


def _exports_with(change):
    return patch(SplittingMoves, "_build_export", lambda *arguments: change(_BUILD_EXPORT(*arguments)))


def _only_own_entries(export):
    own = {
        slot: {key: group for key, group in keys.items() if group in (export.source, export.target)}
        for slot, keys in export.left_behind.items()
    }
    return replace(export, left_behind=own)


def _followers_without_counters(export):
    rows = tuple(row for row in export.rows if not isinstance(row, MovedCounter))
    return replace(export, rows=rows, stamp=0) if export.followers else export


def _keeps_own_entries(self, step):
    status = _TAKE(self, step)
    for slot, stragglers in step.left_behind.items():
        self._ownership.set_slot(slot, stragglers, is_owned=True)
    return status


def _gives_up_the_last_slot(self, busy_keys):
    return [slot for slot in _UNCHANGED(self, busy_keys) if not self._ownership.owned[slot]]


def _keeps_names_of_all_tasks(lock_table, slots):
    keys = busy.busy_keys(lock_table, slots)
    for tenant, slot, name in lock_table.work_budget.names_with_tasks():
        keys.get(slot, set()).add(ownership.key_of(tenant, name))
    return keys


def _whole_step_despite_stragglers(self, step):
    self._lock_table.ownership.stragglers = {}
    return _WHOLE_STEP(self, step)


def _of_any_kind(move, table, groups):
    return any(_IS_VALID_MOVE(move, replace(table, splits=splits), groups) for splits in (False, True))


def _waits_for_the_last_slot(self, *arguments):
    _PLAN(self, *arguments)
    self._surplus |= dict.fromkeys(self._emptied, 1)


def _without_stragglers(self, *arguments):
    _INDEX(self, *arguments)
    self.straggler_offsets = {}


def _has_an_owner(self, slot):
    return any(each.names_in(slot).is_owner and self._is_current(each, slot) for each in self._sources[slot])


def _has_one_owner(self):
    snapshots = (
        [each.names_in(slot) for each in them if each.export is None] for slot, them in enumerate(self._sources)
    )
    return all(sum(names.is_owner for names in parts) == 1 for parts in snapshots)


def _mutant(name, breaks, apply, *catchers):
    return Mutant(f"stragglers: {name}", breaks, apply, catchers or (_MACHINE,), removes_guard=True)


MUTANTS = (
    _mutant(
        "a slot's owner serves all its names", Promise.ONE_HOLDER,
        patch(Ownership, "has_name", lambda self, _, slot, name: bool(name) and bool(self.owned[slot])), _MODEL,
    ),
    _mutant(
        "an export keeps no busy name", Promise.ONE_HOLDER,
        patch(splitting, "busy_keys", lambda _, slots: {slot: set() for slot in slots}), _MODEL,
    ),
    _mutant(
        "an export precedes serving claims", Promise.ONE_HOLDER,
        within(SplittingMoves, "export", Backlog, "grant_freed_locks", _nothing),
    ),
    _mutant("a follower brings no counters", Promise.TOKENS_RISE, _exports_with(_followers_without_counters)),
    _mutant("a second move drops the entries of the first", Promise.ONE_HOLDER, _exports_with(_only_own_entries)),
    _mutant("a target redirects to itself", Promise.FREE, patch(SplittingMoves, "take", _keeps_own_entries), _MODEL),
    _mutant(
        "a group with stragglers gives up its last slot", Promise.TOLD_OF_CHANGES,
        patch(SplittingMoves, "_unchanged_slots", _gives_up_the_last_slot),
    ),
    _mutant("a pause includes long holds", Promise.FREE, patch(splitting, "lasting_keys", lambda *_: set())),
    _mutant("a failed pause is repeated at once", Promise.FREE, patch(search, "PAUSE_AGAIN_MS", 0), _CONTROLLER),
    _mutant(
        "a redirect names no group", Promise.ANSWERED,
        patch(Ownership, "redirect", lambda _, tenant, slot, name: (hash_of(tenant, name), SLOT_OWNER)), _MODEL,
    ),
    _mutant("a snapshot lacks them", Promise.ALIKE, patch(writer, "_ownership_chunks", lambda _: []), _MODEL),
    _mutant("request ids stay behind", Promise.ONCE, patch(Transfer, "_export_requests", lambda *_, **__: [])),
    _mutant(
        "an old copy replaces a request id", Promise.ONCE,
        patch(RequestIds, "add_copy", lambda self, record, _: self.add(record)),
    ),
    _mutant(
        "an export keeps a name of another group", Promise.ONE_HOLDER,
        patch(splitting, "busy_keys", _keeps_names_of_all_tasks),
    ),
    _mutant("any import is valid", Promise.ONE_HOLDER, patch(SplittingMoves, "_is_valid_import", lambda *_: True)),
    _mutant(
        "whole slots move despite them", Promise.ONE_HOLDER,
        patch(WholeSlotMoves, "apply", _whole_step_despite_stragglers),
    ),
    _mutant("a move may be of either kind", Promise.KEPT, patch(meta, "is_valid_move", _of_any_kind), _META),
    _mutant("a group below the level moves", Promise.KEPT, patch(SlotPlan, "_lacks_level", _nothing), _CONTROLLER),
    _mutant(
        "tenants share a hash", Promise.APART,
        patches(*(patch(module, "key_of", hash_of) for module in (ownership, busy, dispatch, splitting))), _TENANTS,
    ),
    _mutant("claims outlast their tag's move", Promise.WORK, patch(Backlog, "_end_moved_claims", _nothing), _MODEL),
    _mutant("MOVED has no redirects", Promise.ONCE, patch(LockTable, "redirects", _nothing)),
    _mutant("stored redirects are not counted", Promise.COUNTED, patch(Client, "note_redirects", _nothing)),
    _mutant(
        "a drain waits for its last slot", Promise.ANSWERED, patch(SlotPlan, "__init__", _waits_for_the_last_slot),
        _CONTROLLER,
    ),
    _mutant("a restore drops them", Promise.GATE, patch(SnapshotIndex, "__init__", _without_stragglers), _BACKUP),
    _mutant("their loss goes unnoticed", Promise.KEPT, patch(BackupContents, "_is_complete", _has_an_owner), _BACKUP),
    _mutant(
        "a running backup may lack them", Promise.KEPT,
        patch(BackupContents, "has_each_name_once", property(_has_one_owner)), _BACKUP,
    ),
    _mutant("an old export brings work back", Promise.WORK, patch(contents._Names, "has", _nothing), _BACKUP),
)  # fmt: skip
