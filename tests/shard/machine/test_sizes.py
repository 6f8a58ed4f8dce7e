"""The size that the memory guard estimates for a tenant follows the real memory of every kind of state."""

from __future__ import annotations

import gc
import inspect
import tracemalloc
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import pytest

from holdfast_common.protocol import limits
from holdfast_common.protocol.batches import pause_request
from holdfast_common.protocol.frames import FOLLOWS_SLOT_TABLE, PROCESS_SHIFT, SDK_HELD, Kind, MarkKind, Mode, Options
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.redis_keys import KeyType
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.move_records import ExportNames, ImportNames
from holdfast_shard.machine.table.row_table import LAPSED_MS
from tests.shard.machine.driver import Client, Cluster, Op, frame, section
from tests.shard.machine.key_driver import create
from tests.shard.machine.move_driver import request

COUNT = 100
NOISE_BYTES = 6000
SESSION = b"s" * 16
ELSEWHERE = ("{u}", *(f"{{u{number}}}" for number in range(31)))
Grow = Callable[[Client, str], object]


def id_of(name: str) -> bytes:
    return name.encode()[-16:]


def leave_response(client: Client, kind: Kind, name: str, **fields: Any) -> None:
    client.seq += 1
    client.run([Op(kind, client.seq, name, **fields)])


def leave_packed_responses(client: Client, _: str) -> None:
    ops = [Op(Kind.KEEPALIVE, client.seq + step, lease=1) for step in range(1, 31)]
    client.seq += len(ops)
    batch = section(client.number, client.watermark, ops)
    client.cluster.entry(pause_request([1], restricted=[1]), frame(1, batch, caller=client.caller))


def then_expire(grow: Grow) -> Grow:
    return lambda client, name: (grow(client, name), client.cluster.pass_time(100))


def offer(client: Client, name: str) -> None:
    client.mark(name, MarkKind.OFFER, ttl=10_000)


def delegate(client: Client, name: str) -> None:
    client.op(Kind.ACQUIRE, name, token=SDK_HELD + 3)


def hand_over(client: Client, name: str) -> None:
    client.op(Kind.RENEW, name, token=client.acquire(name).token, options=Options(session=SESSION))


def lose_hold(client: Client, name: str) -> None:
    client.acquire(name, lease=1)
    client.op(Kind.FORCE, name, options=Options(now=True))


def describe_process(client: Client, name: str) -> None:
    client.op(Kind.ACQUIRE, "{t}busy", token=client.seq << PROCESS_SHIFT, options=Options(change=name.encode()))


def claim_names(client: Client, name: str) -> None:
    client.acquire(name)
    client.op(Kind.CLAIM, wait=5000, options=Options(cursor=f"{{t}}busy\n{name}"))


def claim_elsewhere(client: Client, _: str) -> None:
    if client.cluster.machine.owns(slot_of(1, "{u}")):
        client.cluster.entry(request(ExportNames(1, tuple(slot_of(1, tag) for tag in ELSEWHERE), 1, 2)))
    leave_response(client, Kind.CLAIM, "", token=FOLLOWS_SLOT_TABLE, options=Options(cursor="\n".join(ELSEWHERE)))


KINDS: dict[str, Grow] = {
    "hold": Client.acquire,
    "hold with metadata": lambda client, name: client.acquire(name, metadata=bytes(1024)),
    "hold in a session": lambda client, name: client.acquire(name, lease=1),
    "hold that was handed over": hand_over,
    "revoked hold": lambda client, name: (client.acquire(name), client.op(Kind.FORCE, name)),
    "renewed hold": lambda client, name: client.cluster.client().op(
        Kind.RENEW, name, token=client.op(Kind.ACQUIRE, name, token=SDK_HELD).token
    ),
    "delegated hold": delegate,
    "recalled hold": lambda client, name: (delegate(client, name), client.cache(name)),
    "permit": lambda client, name: client.permits(name, 1, 2),
    "tree lock": lambda client, name: client.acquire(name, mode=int(Mode.TREE)),
    "negative cache entry": Client.cache,
    "lock delay": then_expire(lambda client, name: client.acquire(name, ttl=100, lock_delay_ms=60_000)),
    "attempts": lambda client, name: [client.acquire(name, request=id_of(name)) for _ in range(10)],
    "waiter": lambda client, _: client.acquire("{t}busy", wait=5000),
    "waiter in a session": lambda client, name: (client.acquire(name), client.acquire(name, lease=1, wait=5000)),
    "claim of a prefix": lambda client, name: client.op(Kind.CLAIM, f"{name}/", wait=5000),
    "claim of names": claim_names,
    "session": lambda client, name: client.open(id_of(name)),
    "lost hold of a session": lose_hold,
    "offer": offer,
    "taken offer": lambda client, name: (offer(client, name), client.op(Kind.CLAIM, "{t}/")),
    "gate and job": lambda client, name: [
        client.mark(name, kind, 1, 5000) for kind in (MarkKind.GATE, MarkKind.WINDOW)
    ],
    "running job": lambda client, name: (client.acquire(name), client.mark(name, MarkKind.WINDOW, 1000, 5000)),
    "lapsed job": then_expire(lambda client, name: client.mark(name, MarkKind.WINDOW, 1, 100)),
    "key": create,
    "sorted set": lambda client, name: create(client, name, bytes(8000), key_type=KeyType.SORTED_SET),
    "client": lambda client, _: client.cluster.client(),
    "response to a try": lambda client, _: leave_response(client, Kind.ACQUIRE, "{t}busy"),
    "response to a keepalive": lambda client, _: leave_response(client, Kind.KEEPALIVE, "", lease=1),
    "response to a claim of another group's names": claim_elsewhere,
    "packed responses": leave_packed_responses,
    "end reason": then_expire(lambda client, _: client.acquire("{t}busy", wait=100)),
    "process": describe_process,
    "id of an acquire": lambda client, name: client.release(name, client.acquire(name, request=id_of(name)).token),
    "id of a steal": lambda client, name: client.acquire(name, steal=True, request=id_of(name)),
    "id of a change": lambda client, name: client.op(Kind.WITHDRAW, name, options=Options(request=id_of(name))),
}
"""The functions that add one item of each kind. The client holds ``{t}busy``, and its lease 1 is ``SESSION``."""

UNCOUNTED = {
    "have a budget for the whole group": "Account.history Account.contention",
    "add one reference to a counted row": "Client.sender KeyOrder._indexes",
    "add a reference to a counted row while it is listed": "LockTable.listings Tenant.age_listing Tenant.name_listing",
    "do not grow with a tenant": """
        LockTable.observer LockTable.snapshot_observer LockTable.tenants_to_report LockTable.witness MoveResult.held
        MoveResult.stayed Ownership.freed_slots Ownership.paused Pause.slots
    """,
    "last until a move, and have a test of their own": "Ownership.entries_by_tenant Ownership.stragglers",
    "are emptied by the same entry or the next ones": """
        LockTable.descendant_scans LockTable.events LockTable.handover_limits LockTable.newly_claimable LockTable.paused
        LockTable.pending_frees LockTable.unblocked_ancestors LockTable.unreported_holds Session.pending_frees
        WorkBudget._slow_path_tenants WorkBudget.deferred
    """,
}
"""The fields that no kind needs to fill, by the reason."""


@pytest.fixture(autouse=True)
def _without_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HISTORY_BYTES_MAX", 0)
    monkeypatch.setattr(limits, "CONTENTION_BYTES_MAX", 0)


def new_client() -> Client:
    client = Cluster().client()
    client.caller = "0123456789abcdef 10.20.30.40"
    client.open(SESSION, ttl=60_000)
    client.acquire("{t}busy", ttl=60_000)
    return client


def name_of(number: int) -> str:
    return f"{{t}}/orders/{number:030}"


@contextmanager
def growth_of(cluster: Cluster) -> Iterator[Callable[[], tuple[int, int]]]:
    """Yield a function that returns the real and the estimated growth since the start of the block."""

    def measure() -> tuple[int, int]:
        cluster.log.clear()
        cluster.events.clear()
        gc.collect()  # This also empties the interpreter's lists of free objects.
        traces = tracemalloc.take_snapshot().traces
        real = sum(each.size for each in traces if "machine" in each.traceback[0].filename)  # Ignore other threads.
        return real, cluster.machine.size_by_tenant().get(1, 0) - before

    before = cluster.machine.size_by_tenant()[1]
    gc.collect()
    tracemalloc.start()
    try:
        yield measure
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("kind", KINDS)
def test_estimate_follows_real_growth_and_returns_to_zero(kind: str) -> None:
    client = new_client()
    cluster, machine = client.cluster, client.cluster.machine
    KINDS[kind](client, name_of(COUNT))
    with growth_of(cluster) as measure:
        for number in range(COUNT):
            KINDS[kind](client, name_of(number))
        real, estimate = measure()
    assert 0.8 * real <= estimate <= 8 * real

    sizes = machine.size_by_tenant()
    cluster.restart()
    assert machine.size_by_tenant() == sizes
    for _ in range(3):
        cluster.pass_time(LAPSED_MS)
    assert machine.size_by_tenant() == {}


def test_estimate_follows_the_entries_of_stragglers_until_they_have_followed() -> None:
    cluster, slot = new_client().cluster, slot_of(1, "{u}")
    keys = [1 << 32 | number * SLOTS + slot for number in range(10 * COUNT)]
    cluster.entry(request(ExportNames(1, (slot,), 1, 2)))
    arrival = request(ImportNames(2, (slot,), (), source=2, target=1, left_behind={slot: dict.fromkeys(keys, 2)}))
    with growth_of(cluster) as measure:
        cluster.entry(arrival)
        real, estimate = measure()
        cluster.entry(request(ImportNames(3, (slot,), (), source=2, target=1, followers={slot: keys})))
        assert measure()[1] == 0
    assert 0.8 * real <= estimate <= 8 * real


def fields_of(root: object) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each field of the state that is not a number or a string."""
    pending, seen = [root], set()
    while pending:
        item = pending.pop()
        if isinstance(item, int | str | bytes) or id(item) in seen:
            continue
        seen.add(id(item))
        if isinstance(item, Collection):
            pending += filter(None, [*item, *(item.values() if isinstance(item, Mapping) else ())])
        elif type(item).__module__.startswith("holdfast_shard."):
            names = [(owner, name) for owner in type(item).__mro__ for name in vars(owner).get("__slots__", ())]
            for owner, name in [*names, *((type(item), name) for name in getattr(item, "__dict__", ()))]:
                pending.append(value := getattr(item, name, 0))
                if not isinstance(value, int | str | bytes):
                    yield f"{owner.__name__}.{name}", value


@pytest.mark.skipif(not inspect.isfunction(LockMachine.size_by_tenant), reason="compiled classes do not list fields")
def test_every_field_of_the_state_is_filled_by_a_measured_kind() -> None:
    fields: list[tuple[str, bool]] = []
    for grow in KINDS.values():
        grow(client := new_client(), name_of(0))
        fields += [(name, bool(value)) for name, value in fields_of(client.cluster.machine._lock_table)]
    empty = {name for name, _ in fields} - {name for name, is_filled in fields if is_filled}
    assert empty == set(" ".join(UNCOUNTED.values()).split()), "count a new kind of state, and add it to KINDS"


def test_client_that_has_released_and_acknowledged_everything_keeps_no_large_tables(cluster: Cluster) -> None:
    def cycle(client: Client) -> None:
        grants = client.batch([Op(Kind.ACQUIRE, name=name_of(number)) for number in range(500)])
        client.batch([Op(Kind.RELEASE, name=name_of(at), token=each.token) for at, each in enumerate(grants)])
        client.batch([])

    cycle(cluster.client())
    with growth_of(cluster) as measure:
        cycle(cluster.client())
        real, estimate = measure()
    assert real < estimate + NOISE_BYTES
