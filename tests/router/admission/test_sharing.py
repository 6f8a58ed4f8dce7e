"""Tests how routers share quotas without Redis, on a simulated clock and a network that loses and delays messages."""

import heapq
import itertools
from collections import defaultdict
from random import Random

import msgspec
import pytest

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.relay import RouterRecord
from holdfast_router.admission.audience import ANNOUNCE_S, REMEMBERED_S
from holdfast_router.admission.decision import IN_FLIGHT
from holdfast_router.admission.limiter import LocalLimiter, RateLimiter
from holdfast_router.admission.sharing import ENTRIES_PER_S, REPORT, SILENCE_S, Sharing
from tests.router.admission.quotas import quotas


class Timer:
    def __init__(self, callback):
        self.callback = callback

    def cancel(self):
        self.callback = lambda: None


class Router:
    """A router's limiter, together with the stand-in for its ``Peers``."""

    def __init__(self, world):
        self.world, self.listeners, self.side = world, {}, 0
        self.own_record = RouterRecord(str(next(world.numbers)), "host")
        self.local = LocalLimiter(world.clock)
        self.limiter = RateLimiter(world.quotas, self.local)
        self.sharing = Sharing(world.quotas, self.local, self, world.clock, world.later)

    def others(self):
        return [each.own_record for each in self.world.routers if each is not self]

    def on_change(self, observer):
        self.changed = observer

    def listen(self, notice, listener):
        self.listeners[notice.name] = listener

    def publish(self, notice, content, *, to=""):
        world, received = self.world, notice.decode(encode(content))
        for other in world.routers:
            if other is not self and notice.name in other.listeners and to in ("", other.own_record.identity):
                world.messages += 1
                world.entries += len(content.used) if notice is REPORT else 0
                if world.random.random() >= world.loss and self.side == other.side:
                    listener = other.listeners[notice.name]
                    world.later(world.delay(), lambda listener=listener: listener(self.own_record.identity, received))

    def send(self, operations=1, tenant=1):
        decision = self.limiter.ask(tenant, operations)
        if decision is None:
            self.limiter.ended(tenant, operations, 0.0)
            self.world.admitted.append((self.world.now, operations, self))
        return decision


class World:
    def __init__(self, routers, rate, burst, *, seed=0, delay_s=0.001, in_flight=1_000_000):
        given = msgspec.structs.replace(quotas(rate, burst), in_flight=in_flight)
        self.quotas = dict.fromkeys(range(1, 10_001), given)
        self.now, self.loss, self.messages, self.entries = 0.0, 0.0, 0, 0
        self.random, self.numbers, self.timers = Random(seed), itertools.count(), []
        self.delay = lambda: delay_s
        self.routers, self.admitted = [], []
        for _ in range(routers):
            self.start()
        self.run(1.5)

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

    def start(self):
        self.routers.append(Router(self))
        for each in self.routers:
            each.changed()

    def kill(self, index):
        self.routers.pop(index).side = 1
        for each in self.routers:
            each.changed()

    def client(self, choose, operations=1, every_s=0.001):
        """Start a client that sends one batch at a time to the router ``choose()``, and obeys Retry-After."""

        def send():
            decision = choose().send(operations)
            self.later(decision.retry_after_ms / 1000 if decision else every_s, send)

        send()

    def offer(self, choose, rate, seconds):
        """Send operations at a steady rate without retrying them, and return the number of rejections."""
        rejected = 0
        for _ in range(round(rate * seconds)):
            rejected += choose().send() is not None
            self.run(1 / rate)
        return rejected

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
    assert world.rate(3 if rate > 100 else max(12, 40 / rate)) == pytest.approx(rate, rel=0.1)


@pytest.mark.parametrize("load", ["one", "even", "skewed", "moving"])
@pytest.mark.parametrize(("routers", "rate", "burst"), [(3, 20, 20), (3, 1, 1), (2, 100, 1), (10, 20, 2)])
def test_tenant_below_its_rate_is_never_rejected_by_distant_routers(routers, rate, burst, load):
    world, turns = World(routers, rate, burst), itertools.count()
    world.delay = lambda: world.random.uniform(0.05, 0.2)
    choose = {
        "one": lambda: 0,
        "even": lambda: next(turns),
        "skewed": lambda: int(world.random.expovariate(1.5)),
        "moving": lambda: int(world.now / 2.5),
    }[load]
    assert world.offer(lambda: world.routers[choose() % routers], 0.98 * rate, 10) == 0


def test_tenant_below_its_rate_is_never_rejected_while_routers_fail_and_start():
    world = World(2, 50, 2, delay_s=0.2)
    survivor, failing = world.routers
    survivor.sharing.set_routers(2)
    assert world.offer(lambda: failing, 45, 3) == 0
    failing.side = 1
    assert world.offer(lambda: survivor, 45, 4) == 0, "the nodes still list the failed router"
    world.kill(1)
    assert world.offer(lambda: survivor, 45, 1) == 0, "the meta group's leader still counts it"
    survivor.sharing.set_routers(1)
    world.start()
    assert world.offer(lambda: world.random.choice(world.routers), 45, 8) == 0


@pytest.mark.parametrize(("routers", "burst"), [(3, 200), (10, 10), (10, 2)])
def test_one_router_admits_the_whole_burst_and_no_router_admits_more(routers, burst):
    world = World(routers, 1, burst, delay_s=0.2)
    decisions = [world.routers[0].send() for _ in range(burst + 5)]
    assert decisions.count(None) == burst
    assert decisions[-1].limit == 1
    world.run(0.3)
    assert None not in [each.send() for each in world.routers]


@pytest.mark.parametrize(("routers", "busy"), [(3, 3), (8, 4)])
def test_distant_routers_repay_simultaneous_bursts_and_then_admit_the_rate_evenly(routers, busy):
    world = World(routers, 40, 40, delay_s=0.2)
    for router in world.routers[:busy]:
        assert router.send(40) is None
    turns = itertools.cycle(world.routers[:busy])
    world.offer(lambda: next(turns), 160, 15)
    assert sum(count for _, count, _ in world.admitted) == pytest.approx(40 + 15 * 40, abs=20)
    for _ in range(4):
        assert 160 - world.offer(lambda: next(turns), 160, 1) == pytest.approx(40, rel=0.35)


@pytest.mark.parametrize("has_rival", [False, True])
def test_operations_that_are_retried_after_the_given_delay_are_admitted(has_rival):
    world, retried = World(3, 20, 20, delay_s=0.1), []
    router, rival, _ = world.routers
    if has_rival:
        world.client(lambda: rival)
        world.offer(lambda: router, 5, 5)
    for _ in range(30):
        if denied := router.send():
            world.later(denied.retry_after_ms / 1000, lambda: retried.append(router.send()))
    world.run(6)
    assert len(retried) >= 10
    assert not any(retried)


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


def test_rate_follows_routers_that_die_start_or_cannot_report():
    world = World(4, 120, 12)
    world.client(lambda: world.routers[0])

    def settled():
        world.run(SILENCE_S + 2)
        return pytest.approx(world.rate(3), rel=0.07)

    assert settled() == 120
    world.kill(3)
    assert settled() == 120
    world.routers[2].side = 1
    assert settled() == 80, "a silent router keeps its share until the nodes drop it"
    world.kill(2)
    world.start()
    assert settled() == 120
    world.loss = 1.0
    assert settled() == 40


def test_sides_of_a_partition_divide_the_rate():
    world = World(5, 50, 10)
    for index, router in enumerate(world.routers):
        router.side = index == 0
        world.client(lambda router=router: router)
    world.run(SILENCE_S + 2)
    assert world.rate(10) == pytest.approx(50, rel=0.05)


@pytest.mark.parametrize("seed", range(12))
def test_routers_stay_within_the_documented_bound(seed):
    random = Random(seed)
    routers, rate, burst = random.choice([2, 3, 6]), random.choice([5, 30]), random.choice([1, 20, 60])
    world, longest_s = World(routers, rate, burst, seed=seed), random.choice([0.002, 0.2, 0.8])
    world.delay = lambda: random.uniform(0, longest_s)
    for _ in range(60):
        for router in random.sample(world.routers, random.choice([1, 2, routers])):
            while router.send() is None:
                pass
        world.run(random.choice([0.03, 0.3, 1]))
    unseen = (routers - 1) * (burst + rate * (longest_s + 0.01 * routers))
    assert world.largest_excess(rate) <= burst + routers + 1.6 * rate + unseen


def test_priority_operations_count_at_other_routers_but_leave_a_debt_of_one_burst():
    world = World(2, 100, 100)
    for _ in range(50):
        world.routers[0].limiter.charge(1, 100)
        world.run(0.1)
    assert world.routers[1].limiter.rate_limit_status(1).reset_s == pytest.approx(2, abs=0.15)


def test_reports_cover_only_active_tenants_and_idle_ones_leave_no_state():
    world = World(3, 100, 200)
    world.messages = 0
    for tenant in range(1, 101):
        world.routers[0].send(1, tenant)
    world.run(5)
    assert (world.messages, world.entries) == (5 * 3 * 2, 100 * 2)
    assert not any(each.sharing._balances for each in world.routers)


def test_reports_are_bounded_and_begin_with_the_heaviest_tenant():
    world = World(50, 1, 1000)
    sender, receiver, *others = world.routers
    for each in others:
        each.listeners.clear()
    for tenant in world.quotas:
        sender.send(900 if tenant == 5000 else 1, tenant)
    world.run(0.3)
    assert world.entries == ENTRIES_PER_S // 49
    assert receiver.limiter.rate_limit_status(5000).remaining == 100


def test_tenant_within_its_rate_is_reported_to_the_routers_that_serve_it_and_rarely_to_the_others():
    world, seconds = World(20, 100, 200), int(ANNOUNCE_S)
    turns = itertools.cycle(world.routers[:2])
    world.offer(lambda: next(turns), 50, 1)
    heard, world.entries = [], 0
    world.routers[-1].listen(REPORT, lambda _, report: heard.extend(report.used))
    assert world.offer(lambda: next(turns), 50, seconds) == 0
    assert len(heard) == 2
    assert world.entries >= 2 * 18 + 2 * 4 * seconds


def test_routers_that_each_stay_below_the_rate_find_each_other_after_any_pause():
    for pause_s in (0, ANNOUNCE_S / 2, REMEMBERED_S, 3 * REMEMBERED_S):
        world = World(5, 20, 20)
        steady, returning = world.routers[:2]
        returning.send()
        world.offer(lambda: steady, 2, pause_s)  # noqa: B023 - called at once
        world.admitted.clear()
        world.offer(itertools.cycle((steady, returning)).__next__, 36, 10)
        assert len(world.admitted) <= 20 + 20 * 11


def test_claims_of_many_tenants_share_a_message():
    world = World(2, 100, 100, in_flight=3)
    world.run(1)
    world.messages = 0
    for tenant in range(1, 101):
        assert [world.routers[0].limiter.ask(tenant, 1) for _ in range(2)] == [None] * 2
    world.run(0.1)
    assert world.messages == 1


def test_redis_is_bypassed_only_while_a_partner_lacks_it():
    world, bypassed = World(2, 10, 10), []
    one, two = (each.local for each in world.routers)
    one.bypass_redis = bypassed.append
    for has_redis in (True, False, True, False):
        two.set_has_redis(has_redis)
        world.run(0.02)
        assert bypassed[-1] is not has_redis
    world.kill(1)
    world.run(SILENCE_S + 1)
    assert not bypassed[-1]


def test_rate_limit_status_describes_the_whole_quota_at_every_router():
    world = World(3, 30, 60)
    world.routers[0].send(5)
    world.run(0.01)
    for router in world.routers:
        status = router.limiter.rate_limit_status(1)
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
    assert len(world.timers) == 3, "only the regular reports remain"
