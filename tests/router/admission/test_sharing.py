"""Tests how routers share quotas without Redis, on a simulated clock and a network that loses and delays messages."""

import heapq
import itertools
from collections import defaultdict
from random import Random

import msgspec
import pytest

from holdfast.protocol.frames import encode
from holdfast.protocol.relay import RouterRecord
from holdfast_router.admission.decision import IN_FLIGHT, LATER
from holdfast_router.admission.limiter import SLACK_S, LocalLimiter, RateLimiter
from holdfast_router.admission.sharing import LOAN_S, Sharing
from tests.router.admission.quotas import quotas


class Timer:
    def __init__(self, callback):
        self.callback = callback

    def cancel(self):
        self.callback = lambda: None


class Router:
    """A router's limiter, together with the stand-in for its ``Peers``."""

    def __init__(self, world, is_peer):
        self.world, self.listeners, self.is_cut_off = world, {}, False
        self.me = RouterRecord(str(next(world.numbers)), "host", is_peer=is_peer)
        self.local = LocalLimiter(world.clock)
        self.limiter = RateLimiter(world.quotas, self.local)
        self.changed = lambda: self.local.follow(len(world.routers))
        if is_peer:
            Sharing(world.quotas, self.local, self, world.clock, world.later)

    def others(self):
        return [each.me for each in self.world.routers if each is not self]

    def on_change(self, observer):
        self.changed = observer

    def listen(self, notice, listener):
        self.listeners[notice.name] = listener

    def publish(self, notice, content, *, to=""):
        world, received = self.world, notice.decode(encode(content))
        for other in world.routers:
            if other is not self and other.me.is_peer and to in ("", other.me.identity):
                world.messages += 1
                if world.random.random() >= world.loss and not (self.is_cut_off or other.is_cut_off):
                    listener = other.listeners[notice.name]
                    world.later(world.delay(), lambda listener=listener: listener(self.me.identity, received))

    def send(self, operations, then, tenant=1):
        def decided(decision):
            self.world.undecided -= 1
            if decision is None:
                self.limiter.ended(tenant, operations, 0.0)
                self.world.admitted.append((self.world.now, operations, self))
            then(decision)

        self.world.undecided += 1
        decision = self.limiter.ask(tenant, operations)
        if decision is LATER:
            self.limiter.wait(tenant, operations, decided)
        else:
            decided(decision)


class World:
    def __init__(self, routers, rate, burst, *, old=0, seed=0, in_flight=1_000_000):
        given = msgspec.structs.replace(quotas(rate, burst), in_flight=in_flight)
        self.quotas = dict.fromkeys(range(1, 10_001), given)
        self.now, self.loss, self.messages, self.undecided = 0.0, 0.0, 0, 0
        self.random, self.numbers, self.timers = Random(seed), itertools.count(), []
        self.delay = lambda: 0.001
        self.routers, self.admitted = [], []
        for index in range(routers):
            self.start(is_peer=index < routers - old)

    def clock(self):
        return self.now

    def later(self, delay_s, callback):
        timer = Timer(callback)
        heapq.heappush(self.timers, (self.now + delay_s, next(self.numbers), timer))
        return timer

    def run(self, seconds):
        end = self.now + seconds
        while self.timers and self.timers[0][0] <= end:
            self.now, _, timer = heapq.heappop(self.timers)
            timer.callback()
        self.now = end

    def start(self, *, is_peer=True):
        self.routers.append(Router(self, is_peer))
        for each in self.routers:
            each.changed()

    def kill(self, index):
        self.routers.pop(index).is_cut_off = True
        for each in self.routers:
            each.changed()

    def client(self, choose, operations=1, every_s=0.001):
        """Start a client that sends one batch at a time to the router ``choose()``, and obeys Retry-After."""

        def then(decision):
            self.later(decision.retry_after_ms / 1000 if decision else every_s, send)

        def send():
            choose().send(operations, then)

        send()

    def rate(self, seconds, router=None):
        self.admitted.clear()
        self.run(seconds)
        return sum(count for _, count, at in self.admitted if router in (None, at)) / seconds

    def largest_excess(self, rate):
        """Return the most by which the admitted operations have exceeded the rate in any interval."""
        level = worst = before = 0.0
        for at, operations, _ in self.admitted:
            level, before = max(level - (at - before) * rate, 0.0) + operations, at
            worst = max(worst, level)
        return worst


@pytest.mark.parametrize("busy", ["one", "two", "all"])
@pytest.mark.parametrize(
    ("routers", "rate", "burst", "batch"),
    [
        (2, 20, 4, 1),
        (10, 10, 10, 1),
        (10, 10, 1, 1),
        (3, 1, 3, 1),
        (3, 100_000, 200_000, 1000),
        (10, 100_000, 10, 1000),
    ],
)
def test_clients_get_the_whole_rate_at_any_routers(routers, rate, burst, batch, busy):
    world = World(routers, rate, burst)
    for router in world.routers[: {"one": 1, "two": 2, "all": routers}[busy]]:
        world.client(lambda router=router: router, batch)
    world.run(2)
    assert world.rate(3 if rate > 100 else 12) == pytest.approx(rate, rel=0.1)


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize(("routers", "burst"), [(3, 200), (10, 10), (10, 2)])
def test_one_router_admits_the_whole_burst_and_no_more(routers, burst, at_once):
    world, decisions = World(routers, 1, burst), []
    router = world.routers[0]

    def then(decision):
        decisions.append(decision)
        if not at_once and decision is None:
            router.send(1, then)

    for _ in range(burst + 5 if at_once else 1):
        router.send(1, then)
    world.run(1)
    assert burst <= decisions.count(None) <= burst + 1
    assert decisions[-1].limit == 1


@pytest.mark.parametrize("stay_s", [0.01, 0.3, 1.0])
def test_client_that_hops_between_routers_gets_the_whole_rate(stay_s):
    world = World(5, 50, 50)
    world.client(lambda: world.routers[int(world.now / stay_s) % 5])
    world.run(2)
    assert world.rate(8) == pytest.approx(50, rel=0.1)


def test_light_client_is_not_throttled_by_a_heavy_client_at_another_router():
    world = World(3, 90, 90)
    heavy, light, _ = world.routers
    world.client(lambda: heavy)
    world.client(lambda: light, every_s=0.1)
    world.run(3)
    assert world.rate(5, light) == pytest.approx(10, rel=0.03)
    assert world.rate(5, heavy) == pytest.approx(80, rel=0.05)


def test_rate_follows_routers_that_die_start_or_cannot_lend():
    world = World(4, 120, 12, old=1)
    world.client(lambda: world.routers[0])

    def settled():
        world.run(1)
        return pytest.approx(world.rate(3), rel=0.07)

    assert settled() == 90, "a router of 0.4.0 keeps its share"
    world.kill(3)
    assert settled() == 120
    world.routers[2].is_cut_off = True
    assert settled() == 80, "a silent router keeps its share until the nodes drop it"
    world.kill(2)
    world.start()
    assert settled() == 120
    world.loss = 1.0
    assert settled() == 40


@pytest.mark.parametrize("seed", range(12))
def test_routers_stay_within_the_bound_whatever_happens_to_messages(seed):
    random = Random(seed)
    routers, rate, burst = random.choice([2, 3, 10]), random.choice([10, 100]), random.choice([1, 20, 200])
    world = World(routers, rate, burst, old=seed % 2, seed=seed)
    for _ in range(25):
        world.loss, longest_s = random.choice([0, 0, 0.3]), random.choice([0.002, 0.002, 0.2, 8])
        world.delay = lambda longest_s=longest_s: random.uniform(0, longest_s)
        for router in random.sample(world.routers, random.choice([1, 1, routers])):
            for _ in range(random.choice([1, (burst + rate) // 3])):
                router.send(1, lambda decision: None)
        world.run(random.choice([0.03, 0.3, 3]))
    world.run(0.3)
    assert world.undecided == 0
    assert world.largest_excess(rate) <= max(burst, routers) + rate * (SLACK_S + LOAN_S)


@pytest.mark.parametrize(("delay_s", "arrive"), [(0.1, True), (0.2, False)])
def test_tokens_that_arrive_late_are_discarded(delay_s, arrive):
    world = World(2, 1, 100)
    router = world.routers[0]
    world.delay = lambda: delay_s
    for _ in range(51):
        router.send(1, lambda decision: None)
    world.run(1)
    assert (router.local.share_status(1, world.quotas[1]).remaining > 40) is arrive


def test_router_borrows_to_pay_for_priority_operations():
    world = World(2, 100, 10)
    renewing, acquiring = world.routers

    def renew():
        renewing.limiter.charge(1, 4)
        world.later(0.05, renew)

    renew()
    world.client(lambda: acquiring, every_s=0.05)
    world.run(2)
    assert renewing.local.bucket(1, world.quotas[1], world.now).tokens > -5


def test_tenants_within_their_share_cause_no_messages_and_busy_ones_leave_no_timers():
    world = World(3, 10, 30)
    for tenant in world.quotas:
        world.routers[tenant % 3].send(1, lambda decision: None, tenant)
    assert (world.messages, world.timers) == (0, [])
    for tenant, _ in itertools.product(range(1, 101), range(12)):
        world.routers[0].send(1, lambda decision: None, tenant)
    world.run(5)
    assert world.messages == 4, "one request and one response per lender cover all tenants"
    assert not world.timers
    assert not any(each.local.widened for each in world.routers)


def test_lenders_report_all_that_a_borrower_uses_so_that_redis_can_be_charged():
    world, reported = World(3, 90, 9), []
    for lender in world.routers[1:]:
        lender.local.on_lent = lambda tenant, quotas, tokens: reported.append(tokens)
    world.client(lambda: world.routers[0])
    assert world.rate(5) == pytest.approx(sum(reported) / 5, rel=0.05)


def test_rate_limit_status_describes_the_whole_quota():
    world = World(3, 30, 60)
    world.routers[0].send(5, lambda decision: None)
    status = world.routers[0].limiter.rate_limit_status(1)
    assert (status.limit, status.burst, status.remaining) == (30, 60, 55)


def test_routers_that_need_more_operations_in_flight_divide_the_quota():
    world, held = World(3, 10_000, 10_000, in_flight=30), defaultdict(int)

    def fill(router):
        if router in held:
            router.limiter.ended(1, held.pop(router), 0.0)
        while (decision := router.limiter.ask(1, 1)) is None:
            held[router] += 1
        assert (decision.quota, decision.limit) == (IN_FLIGHT, 30)
        world.run(0.01)
        return held[router]

    one, two, three = world.routers
    assert [fill(each) for each in (one, two, one, three, one, two)] == [30, 15, 15, 10, 10, 10]
    world.run(1.1)
    assert fill(two) == 30


def test_operations_that_stay_in_flight_keep_limiting_the_other_routers():
    world, admitted = World(3, 10_000, 10_000, in_flight=30), []
    for router in world.routers:
        admitted.append(sum(router.limiter.ask(1, 1) is None for _ in range(40)))
        world.run(3)
    assert admitted == [30, 15, 10]
    for router, operations in zip(world.routers, admitted, strict=True):
        router.limiter.ended(1, operations, 0.0)
    world.run(3)
    assert not world.timers


def test_batches_that_wait_for_tokens_count_as_in_flight():
    world, decisions = World(10, 1, 100, in_flight=30), []
    limiter = world.routers[0].limiter
    for _ in range(100):
        if (decision := limiter.ask(1, 1)) is LATER:
            limiter.wait(1, 1, decisions.append)
        else:
            decisions.append(decision)
    world.run(1)
    assert decisions.count(None) == limiter.status()["under_way"] == 30
