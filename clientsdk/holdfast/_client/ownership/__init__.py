"""Answers one question for a lock object that tasks or threads share: which grant does the running code mean?

Each grant lives in a *handle*, which is the lock object itself or a copy of it. One rule says whose it is, and
``docs/reference/ownership.md`` lists the results:

1. A grant belongs to the call that acquired it or awaited the acquire, and a block in that call enters it.
2. A task that acquires a lock, starts one task with the lock object and ends has handed the grant to that task.
3. The result of ``hand_over``, ``try_lock``, ``steal`` or a recipe's ``acquire`` belongs to the first block on it.
4. Every other block waits for a grant of its own, even if the acquiring task has ended or its thread is reused.
5. Any task or thread may release a grant.

A block that would have entered a grant raises its loss instead, unless the grant is *settled*: it has been released,
its loss has been raised to its owner or to the block's task or thread, or that task or thread has waited for it.

Python does not say which call is running, so this package infers it from frames and from the ancestry of tasks. A lock
class inherits :class:`TaskOwnership` or :class:`ThreadOwnership`, asks it for the handle, and reports what happened:

================== ============================================== =============================================
occasion           question                                       report
================== ============================================== =============================================
acquire            ``_identify_call``, ``_handle_to_acquire``     ``_note_first_acquire``, ``_note_acquired``
start of a block   ``_handle_to_enter``, ``_is_grant_unsettled``  ``_note_block_owner``, ``_note_block_start``
end of a block     ``_exiting_handle``                            ``_prune_handles``
release            ``_check_late_release``, ``_find_own_handle``  ``_prune_handles``
any other call     ``_find_own_handle``                           ``_note_loss_raised``, ``_disown``
lost or dropped    ``_body_task``, ``_relying_owner``             ``_note_change``
================== ============================================== =============================================

Every acquire and block also reports ``_note_attempt`` and then ``_note_success``. From these, ``_is_denied`` decides
whether ``held`` and ``owned()`` must ignore another caller's grant.

Only tasks need the reports of an acquire, ``_note_block_owner`` and ``_body_task``. An uncontended lock skips the calls
that would do nothing: it has no ``_other_handles``, ``_table_ref`` or ``_unreleased_losses``.

``_identify_call``, ``_note_block_start`` and ``_exiting_handle`` count frames, as do ``_identify_block`` and
``_acquire_to_exit`` of reentrant locks. The method that the program has called must call them directly.

Recipes add :class:`RecipeOwnership`, and reentrant locks add :class:`TaskNesting` or :class:`ThreadNesting`. Deadlock
detection asks the reverse question, who owns a given hold, through :mod:`.holdings`.
"""

from .lineage import AcquireCall
from .nesting import NestedAcquire, NestedOwnership, ReentrantGrant, TaskNesting, ThreadNesting
from .probes import CallPath, mark_as_coroutine_function
from .recipes import RecipeOwnership
from .sharing import Owner, SharedLockObject
from .tasks import TaskOwnership
from .threads import ThreadOwnership
from .waits import LossEvent, LossSignal

__all__ = [
    "AcquireCall",
    "CallPath",
    "LossEvent",
    "LossSignal",
    "NestedAcquire",
    "NestedOwnership",
    "Owner",
    "RecipeOwnership",
    "ReentrantGrant",
    "SharedLockObject",
    "TaskNesting",
    "TaskOwnership",
    "ThreadNesting",
    "ThreadOwnership",
    "mark_as_coroutine_function",
]
