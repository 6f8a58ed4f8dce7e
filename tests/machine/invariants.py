"""What is true of a lock machine's rows between any two entries."""

from __future__ import annotations

from holdfast.protocol.frames import BELIEVED, Mode
from holdfast_shard.machine import LockMachine
from holdfast_shard.machine.rows import DelegatedHold, Hold, Session


def check(machine: LockMachine) -> None:
    lock_table = machine._lock_table
    held: dict[int, int] = {}
    waiting: dict[int, int] = {}
    handed_over: dict[tuple[int, int, int], Hold] = {}
    delegated: dict[int, set[Hold]] = {}
    for slot, table in enumerate(lock_table.tables):
        for tenant, names in table.items():
            for name, lock in names.items():
                assert (lock.slot, lock.tenant.number, lock.name) == (slot, tenant, name)
                assert lock_table.tenants[tenant] is lock.tenant
                assert lock.holders or lock.queue or lock.closed_until > lock_table.clock, "a free lock leaves no row"
                tokens = [hold.token for hold in lock.holders]
                assert tokens == sorted(set(tokens))
                assert all(0 < token <= lock.tenant.last_token for token in tokens)
                modes = {hold.mode for hold in lock.holders}
                assert len(modes) <= 1
                assert Mode.EXCLUSIVE not in modes or len(lock.holders) == 1, "never two holders"
                assert lock.used == sum(hold.permits for hold in lock.holders)
                assert Mode.PERMITS not in modes or lock.used <= lock.capacity
                for hold in lock.holders:
                    if isinstance(hold.lease, Session) and hold.token in hold.lease.origins:
                        handed_over[(tenant, *hold.lease.origins[hold.token])] = hold
                    assert hold in hold.lease.holds()
                    if isinstance(hold, DelegatedHold):
                        assert hold.token <= hold.last_token <= lock.tenant.last_token
                        assert hold.flags & BELIEVED, "nobody else ends it"
                        if not hold.answer_until:
                            delegated.setdefault(tenant, set()).add(hold)
                    if hold.mode != Mode.CACHE and not lock_table.is_over(hold):
                        held[tenant] = held.get(tenant, 0) + 1
                queue = list(lock.queue.values()) if lock.queue is not None else []
                for waiter in queue:
                    assert waiter in waiter.lease.waiters()
                    if not lock_table.is_void(waiter):
                        waiting[tenant] = waiting.get(tenant, 0) + 1
                if queue and not lock_table.unfreed and lock.closed_until <= lock_table.clock:
                    assert not lock_table.is_void(queue[0])
                    assert not lock_table.fits(lock, queue[0].mode, queue[0].permits), (
                        "whoever can be granted is granted"
                    )
    assert lock_table.handed_over == handed_over
    for number, tenant_row in lock_table.tenants.items():
        assert tenant_row.held == held.get(number, 0)
        assert set(tenant_row.delegated) == delegated.get(number, set())
        assert tenant_row.waiters == waiting.get(number, 0)
        assert tenant_row.sessions == len(lock_table.sessions.get(number, {}))
        assert tenant_row.held <= tenant_row.held_max
        assert tenant_row.waiters <= tenant_row.waiters_max
    clients: dict[int, int] = {}
    for bucket in lock_table.clients:
        for key, client in bucket.items():
            assert key == (client.tenant.number, client.number)
            assert lock_table.tenants[client.tenant.number] is client.tenant
            clients[client.tenant.number] = clients.get(client.tenant.number, 0) + 1
            assert 0 < client.number <= client.tenant.last_client
            assert all(seq >= client.watermark for seq in client.answers)
            for lease in client.leases.values():
                assert lease.dead or lease.deadline > lock_table.clock, "what has run out is marked"
                assert lease.session or lease.size() == 1, "a plain lease goes with what it has"
    for number, tenant_row in lock_table.tenants.items():
        assert tenant_row.clients == clients.get(number, 0)
        assert (tenant_row.bucket is not None) == tenant_row.is_gone
