"""The recipes for threads, with a simulated clock."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.testing import SyncSimulation


def test_sync_once_recipe_with_retry_repeats_the_job_until_it_succeeds(holdfast_sync_sim: SyncSimulation) -> None:
    @holdfast.sync.connect().once("job", every=60, retry=True)
    def job(divisor: int) -> float:
        return 1 / divisor

    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            job(0)
        assert [job(1), job(1)] == [1, None]
        holdfast_sync_sim.advance(60)


def test_threads_that_share_a_claim_each_get_a_different_work_item(holdfast_sync_sim: SyncSimulation) -> None:
    client = holdfast.sync.connect()
    claim, names = client.claim_any(prefix="orders/"), [f"orders/{number}" for number in range(3)]

    def work() -> str:
        with claim:
            name = claim.name
            claim.done()
            return name

    workers = [holdfast_sync_sim.spawn(work) for _ in names]
    client.offer(*names)
    assert sorted(worker.result(10) for worker in workers) == names
    assert client.withdraw(*names) == 0


def test_lock_set_that_lost_one_lock_keeps_the_others_until_the_block_ends(holdfast_sync_sim: SyncSimulation) -> None:
    client = holdfast.sync.connect()

    def work() -> None:
        with client.lock_all(name for name in "abc") as held:
            holdfast_sync_sim.expire("b")
            assert held.lost.is_set()
            assert sorted(info.name for info in client.list()) == ["a", "c"]

    with pytest.raises(holdfast.LockLost, match="'b'"):
        work()
    assert list(client.list()) == []


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_sync_election_supports_campaign_proclaim_and_observe() -> None:
    election = holdfast.sync.connect().election("e")
    leaders = election.observe()
    assert next(leaders) is None
    with election.campaign("a") as leadership:
        leadership.proclaim("b")
        assert next(leaders) == election.leader() == holdfast.Leader(b"b", leadership.token)
        leadership.resign()
        assert next(leaders) is None


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_truth_value_of_unacquired_recipe_raises_type_error() -> None:
    client = holdfast.sync.connect()
    claim = client.claim_any(["a"])
    with pytest.raises(holdfast.NotHeld, match="not claimed yet"):
        _ = claim.name
    for recipe in (claim, client.once("b", every=1), client.lock_all(["c"]), client.election("d").campaign()):
        with pytest.raises(TypeError, match="not acquired yet"):
            bool(recipe)
        with recipe as held:
            assert held


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_helper_thread_finishes_the_work_item_of_the_block_that_started_it() -> None:
    client = holdfast.sync.connect()
    client.offer("orders/1", "orders/2")
    claim = client.claim_any(prefix="orders/")

    def work() -> None:
        with claim as order:
            pool.submit(order.done).result(10)

    with claim as unfinished, ThreadPoolExecutor(2) as pool:
        pool.submit(work).result(10)
        assert [info.name for info in client.list()] == [unfinished.name]


@pytest.mark.parametrize(("error", "backs_off"), [(KeyError, True), (KeyboardInterrupt, False)])
def test_claim_backs_off_after_error_but_not_after_keyboard_interrupt(
    holdfast_sync_sim: SyncSimulation, error: type[BaseException], backs_off: bool
) -> None:
    client = holdfast.sync.connect()
    client.offer("orders/1")
    for _ in range(2):
        with pytest.raises(error), client.claim_any(prefix="orders/"):
            raise error
    assert client.get("orders/1").held == backs_off
    holdfast_sync_sim.advance(0.1)
    assert not client.get("orders/1").held


@pytest.mark.usefixtures("holdfast_sync_sim")
def test_system_exit_in_job_does_not_count_as_success() -> None:
    job = holdfast.sync.connect().once("job", every=60, retry=True)
    with pytest.raises(SystemExit), job:
        raise SystemExit(0)
    with job as run:
        run.done()
    assert not job.acquire(blocking=False)
