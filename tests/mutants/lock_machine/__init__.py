"""The mutants of the lock machine that the reference model must catch, each with the guarantee that it breaks."""

from __future__ import annotations

from tests.mutants.mutant import Mutant, Promise, Selection, Simulation

from . import coordination, delegated, entries, locks

PATCHES = {**entries.MUTANTS, **locks.MUTANTS, **delegated.MUTANTS, **coordination.MUTANTS}
"""The patch of each mutant, by name. Apply a patch before creating the machine."""

_MODEL = Selection(("tests/shard/machine/test_model.py",))
_CASES = Selection(
    (
        "tests/shard/machine/handlers/test_locks.py",
        "tests/shard/machine/handlers/test_exactly_once.py",
        "tests/shard/machine/test_replicas.py",
        "tests/shard/machine/handlers/test_deleted_tenants.py",
        "tests/shard/machine/handlers/test_delegated.py",
        "tests/shard/machine/handlers/test_marks.py",
        "tests/shard/machine/handlers/test_claims.py",
        "tests/shard/machine/table/test_tree_locks.py",
        "tests/shard/machine/table/test_accounts.py",
    )
)  # fmt: skip

_BREAKS = {
    "acquired_beside_a_cacher": Promise.SHARING,
    "another_capacity_taken": Promise.SHARING,
    "answers_not_remembered": Promise.ONCE,
    "any_token_of_the_range_releases": Promise.ONE_HOLDER,
    "awaited_hold_extended": Promise.ANSWERED,
    "base_counted_twice": Promise.FULL_TIME,
    "cache_extended": Promise.SHARING,
    "cache_not_invalidated": Promise.FRESH_READS,
    "cancel_before_acquire_forgotten": Promise.ONCE,
    "cancelled_folder_blocks": Promise.NOTHING_LEFT,
    "cancelled_ticket_stays": Promise.NOTHING_LEFT,
    "claim_ignores_the_lock_delay": Promise.ONE_HOLDER,
    "claim_not_woken": Promise.FREE,
    "claim_of_a_held_name": Promise.ONE_HOLDER,
    "claim_recalls_nothing": Promise.FREE,
    "claimed_offer_counted_twice": Promise.COUNTED,
    "claims_out_of_order": Promise.IN_ORDER,
    "clients_counted_for_all_tenants_together": Promise.APART,
    "clock_moves_back": Promise.FULL_TIME,
    "count_not_decremented": Promise.COUNTED,
    "dead_claim_served": Promise.NOTHING_LEFT,
    "deadline_slept_through": Promise.ANSWERED,
    "delegated_hold_refuses_tries": Promise.FREE,
    "deleted_tenant_leaves_its_row": Promise.NOTHING_LEFT,
    "deleted_tenant_registers": Promise.REJECTED,
    "ended_session_frees_at_once": Promise.ONE_HOLDER,
    "ended_session_gets_its_ticket": Promise.NOTHING_LEFT,
    "epoch_check_off": Promise.REJECTED,
    "expired_waiter_counted_out_twice": Promise.COUNTED,
    "expiry_on_the_leaders_stopwatch": Promise.FULL_TIME,
    "file_not_woken": Promise.FREE,
    "folder_beside_file": Promise.SHARING,
    "folder_starved": Promise.IN_ORDER,
    "free_lock_refused_to_who_may_not_wait": Promise.FREE,
    "freed_without_bound": Promise.COUNTED,
    "gate_falls": Promise.TOKENS_RISE,
    "generous_to_strangers": Promise.COUNTED,
    "heavy_waiter_overtaken": Promise.IN_ORDER,
    "history_lost_in_a_snapshot": Promise.KEPT,
    "stopped_job_disappears": Promise.KEPT,
    "lapsed_job_uses_quota": Promise.COUNTED,
    "hold_attributed_to_who_released": Promise.KEPT,
    "keepalive_shortens_a_lease": Promise.FULL_TIME,
    "late_acquire_after_release": Promise.ONCE,
    "late_release_takes_a_later_hold": Promise.ONCE,
    "life_of_a_mark_shortened": Promise.FULL_TIME,
    "limits_lost_by_a_snapshot": Promise.COUNTED,
    "lock_delay_ignored": Promise.ONE_HOLDER,
    "lock_time_counted_twice_after_a_restore": Promise.COUNTED,
    "lock_time_from_before_the_level": Promise.COUNTED,
    "lost_steal_event": Promise.TOLD,
    "lowered_ttl_ends_leases": Promise.KEPT,
    "mark_lost_in_a_snapshot": Promise.KEPT,
    "mark_written_after_its_change": Promise.ALIKE,
    "missed_grant_not_found": Promise.TOLD,
    "new_claim_overtakes": Promise.IN_ORDER,
    "older_share_counts": Promise.COUNTED,
    "one_release_undoes_every_reentry": Promise.KEPT,
    "order_begins_anew_after_a_restore": Promise.ALIKE,
    "passed_on_before_all_is_marked": Promise.NOTHING_LEFT,
    "permits_overdrawn": Promise.SHARING,
    "piece_written_after_its_change": Promise.ALIKE,
    "queue_lifo": Promise.IN_ORDER,
    "range_used_twice": Promise.TOKENS_RISE,
    "readers_beside_a_writer": Promise.SHARING,
    "reason_of_an_end_forgotten": Promise.TOLD,
    "repeated_offer_lost": Promise.KEPT,
    "repeated_write_counted_twice": Promise.COUNTED,
    "restored_waiters_never_time_out": Promise.ANSWERED,
    "second_token_settled": Promise.ONE_HOLDER,
    "snapshot_without_answers": Promise.ALIKE,
    "snapshot_without_what_is_over": Promise.ALIKE,
    "stale_proclaim": Promise.ONE_HOLDER,
    "steal_does_not_wait_for_the_victim": Promise.ONE_HOLDER,
    "steal_leaves_the_change_number": Promise.TOLD,
    "stolen_hold_is_extended": Promise.ONE_HOLDER,
    "token_from_a_per_lock_counter": Promise.TOKENS_RISE,
    "tokens_counted_for_all_tenants_together": Promise.APART,
    "used_up_share_stays_delegated": Promise.FREE,
    "wait_deadline_ignored": Promise.ANSWERED,
    "waiter_granted_after_its_lease_ended": Promise.NOTHING_LEFT,
    "window_passes_twice": Promise.ONCE,
    "writer_starved": Promise.IN_ORDER,
}

MUTANTS = tuple(
    Mutant(f"lock machine: {name.replace('_', ' ')}", _BREAKS[name], apply, (_MODEL, _CASES, Simulation()))
    for name, apply in PATCHES.items()
)
