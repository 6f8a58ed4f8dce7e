"""Tests that the fair queue serves tenants by weight, keeps each tenant's order, and lets no tenant fill it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from holdfast_router.dispatch.queues import QUEUE_BATCHES_MAX, QUEUE_BYTES_MAX, FairQueue
from holdfast_router.dispatch.records import PendingBatch


def batch(tenant: int, operations: int = 1, *, weight: int = 1, request: int = 0, size: int = 1) -> PendingBatch:
    return PendingBatch("sdk", request, 0, bytes(size), 10.0, operations=operations, tenant=tenant, weight=weight)


def served(queue: FairQueue, operations: int) -> dict[int, int]:
    """Pop at least ``operations`` operations, and return how many of them each tenant had."""
    found: dict[int, int] = {}
    while sum(found.values()) < operations:
        taken = queue.pop()
        found[taken.tenant] = found.get(taken.tenant, 0) + taken.operations
    return found


def test_batches_of_one_tenant_are_served_in_order() -> None:
    queue = FairQueue()
    for request in range(10):
        queue.push(batch(1, request + 1, request=request))
    assert [queue.pop().request for _ in range(10)] == list(range(10))


def test_large_backlog_does_not_delay_another_tenant() -> None:
    queue = FairQueue()
    for _ in range(1000):
        queue.push(batch(1))
    served(queue, 100)
    queue.push(batch(2))
    assert queue.pop().tenant == 2 or queue.pop().tenant == 2


def test_idle_tenant_accumulates_no_credit() -> None:
    queue = FairQueue()
    for _ in range(1000):
        queue.push(batch(1))
    served(queue, 500)
    for _ in range(500):
        queue.push(batch(2))
    found = served(queue, 100)
    assert abs(found[1] - found[2]) <= 2


def test_emptying_own_queue_gives_tenant_no_advantage() -> None:
    """A tenant that repeatedly empties its queue gets no more service than a tenant that keeps its queue full."""
    queue = FairQueue()
    for _ in range(1000):
        queue.push(batch(1, 10))
    taken = {1: 0, 2: 0}
    for _ in range(200):
        if not queue.operations_ahead(2, 1):
            queue.push(batch(2, 10))
        taken[queue.pop().tenant] += 1
    assert abs(taken[1] - taken[2]) <= 2


@given(
    weights=st.tuples(st.integers(1, 1000), st.integers(1, 1000)),
    costs=st.lists(st.tuples(st.integers(1, 2048), st.integers(1, 2048)), min_size=5, max_size=60),
)
def test_backlogged_tenants_share_by_weight(weights: tuple[int, int], costs: list[tuple[int, int]]) -> None:
    """Check the paper's fairness bound: weighted service differs by at most one largest batch of each tenant."""
    queue = FairQueue()
    for pair in costs:
        for tenant, (cost, weight) in enumerate(zip(pair, weights, strict=True)):
            queue.push(batch(tenant, cost, weight=weight))
    bound = sum(max(pair[tenant] for pair in costs) / weights[tenant] for tenant in (0, 1))
    work = [0.0, 0.0]
    left = [len(costs), len(costs)]
    while all(left):
        taken = queue.pop()
        left[taken.tenant] -= 1
        work[taken.tenant] += taken.operations / taken.weight
        assert abs(work[0] - work[1]) <= bound * (1 + 1e-9)


def test_requeued_batches_go_first_in_their_original_order_and_are_not_charged_again() -> None:
    queue = FairQueue()
    for request in range(6):
        queue.push(batch(1 + request % 2, 100, request=request))
    gone = [queue.pop() for _ in range(4)]
    for each in reversed(gone):
        queue.put_back(each)
    assert [queue.pop().request for _ in range(6)] == list(range(6))


def test_resting_the_queue_forgets_how_much_each_tenant_was_served() -> None:
    queue = FairQueue()
    queue.push(batch(1, 2048))
    queue.pop()
    queue.reset()
    queue.push(batch(1))
    queue.push(batch(2))
    assert [queue.pop().tenant, queue.pop().tenant] == [1, 2]


def test_new_tenant_finds_room_while_others_flood() -> None:
    for size, bound in ((QUEUE_BYTES_MAX // 4096, QUEUE_BYTES_MAX), (1, QUEUE_BATCHES_MAX)):
        queue = FairQueue()
        for tenant in range(3):
            while queue.has_room(each := batch(tenant, size=size)):
                queue.push(each)
        assert (queue.bytes if size > 1 else queue.waiting) < bound * 0.9
        assert queue.has_room(batch(9, size=size))


STEPS = st.lists(st.tuples(st.integers(0, 3), st.sampled_from(["push", "pop", "back", "remove"]), st.integers(1, 9)))


@given(STEPS)
def test_counters_match_waiting_batches(steps: list[tuple[int, str, int]]) -> None:
    queue = FairQueue()
    waiting: list[PendingBatch] = []
    for tenant, step, cost in steps:
        if step == "push":
            queue.push(each := batch(tenant, cost, size=cost))
            waiting.append(each)
        elif not waiting:
            assert queue.head() is None
        elif step == "remove":
            queue.remove(gone := waiting.pop(cost % len(waiting)))
            queue.remove(gone)
        else:
            head = queue.head()
            taken = queue.pop()
            assert taken is head
            if step == "back":
                queue.put_back(taken)
            else:
                waiting.remove(taken)
        assert (queue.waiting, queue.operations) == (len(waiting), sum(each.operations for each in waiting))
        assert queue.bytes == sum(len(each.body) for each in waiting)
    while waiting:
        assert queue.head() is not None
        waiting.remove(queue.pop())
    assert (queue.head(), len(queue)) == (None, 0)


@given(st.permutations(range(12)), st.integers(1, 11))
def test_removed_batches_do_not_count_against_tenant_share(order: list[int], taken: int) -> None:
    """The remaining batches share the queue as if the removed batches had never arrived."""
    queue = FairQueue()
    batches = [batch(tenant=1 + request % 2, operations=10, request=request) for request in range(12)]
    for each in batches:
        queue.push(each)
    first = queue.pop()
    for at in order[:taken]:
        queue.remove(batches[at])
    kept = [each for at, each in enumerate(batches) if at not in order[:taken] and each is not first]
    served_to = {1: 0, 2: 0}
    served_to[first.tenant] += 1
    mine = {tenant: [each.request for each in kept if each.tenant == tenant] for tenant in (1, 2)}
    while len(queue):
        both = all(mine.values())
        each = queue.pop()
        assert each.request == mine[each.tenant].pop(0)
        served_to[each.tenant] += 1
        assert not both or abs(served_to[1] - served_to[2]) <= 1
    assert not any(mine.values())


def test_work_ahead_of_a_tenant_is_its_own_backlog_scaled_by_its_weight() -> None:
    queue = FairQueue()
    for _ in range(100):
        queue.push(batch(1, 10, weight=1))
    assert queue.operations_ahead(2, 1) == 0
    queue.push(batch(2, 10, weight=4))
    assert queue.operations_ahead(2, 4) == 10 * 5 / 4
    assert queue.operations_ahead(1, 1) == queue.operations
