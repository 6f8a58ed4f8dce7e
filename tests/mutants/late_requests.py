"""Bugs with requests that arrive after their hold, session or API key has been replaced."""

from holdfast_router.grpc import calls
from holdfast_router.operations.signed_text import SessionKey
from holdfast_shard.machine.handlers.marks import Marks
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.request_ids import RequestIds

from .mutant import Mutant, Promise, Selection, patch

_LATE_COPIES = Selection(("tests/shard/machine/handlers/test_late_copies.py",))


def _over_grpc(test):
    return Selection((f"tests/router/grpc/test_operations.py::{test}",), children=True)


def _drops_losses_silently(self, lease, count):
    del lease.lost_holds[:count]


MUTANTS = (
    Mutant(
        "a request id is forgotten with its hold", Promise.ONCE,
        patch(RequestIds, "note_end", lambda *_: None), (_LATE_COPIES,),
    ),
    Mutant(
        "the copy of a steal robs a second holder", Promise.ONCE,
        patch(RequestIds, "note_steal", lambda *_: None), (_LATE_COPIES,),
    ),
    Mutant(
        "a router calls its refusal of a repeated steal definite", Promise.REJECTED,
        patch(calls, "_may_have_preempted", lambda method, message: False),
        (_over_grpc("test_rejected_steal_has_a_definite_outcome_only_if_it_has_no_request_id"),),
    ),
    Mutant(
        "operations name a sealed session without its incarnation", Promise.ONE_HOLDER,
        patch(SessionKey, "sealed_reference", property(lambda self: self.session)),
        (_over_grpc("test_handle_of_an_ended_session_cannot_affect_a_new_session_with_the_same_id"),),
    ),
    Mutant(
        "a session does not note which losses it has forgotten", Promise.TOLD,
        patch(LockTable, "_forget_losses", _drops_losses_silently), (_LATE_COPIES,),
    ),
    Mutant(
        "FINISH releases without recording the window", Promise.WINDOW,
        patch(Marks, "_record_window", lambda *_: None),
        (Selection(("tests/shard/machine/handlers/test_finish_and_release.py",)),),
    ),
)  # fmt: skip
