"""Waiters of all clients: healthy ones keep their places, frozen ones leave, and a full queue only delays them."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import holdfast.admin
import holdfast.sync
from tests.support.polling import wait_until

from .scenario import CLIENTS, PATIENCE_S, Program, state
from .workers import LEASE_S_MAX, NEEDS_ALL_LANGUAGES, Worker, error_of, for_each

pytestmark = [NEEDS_ALL_LANGUAGES, pytest.mark.long, pytest.mark.guarantee]

LEAVE_S_MAX = 30
BLOCKED_PROGRAM = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
import {{ readSync }} from 'node:fs'
import {{ setTimeout as sleep }} from 'node:timers/promises'
const [holdfast, name, waitMs] = [new Holdfast(), process.env.NAME, 600_000]
const work = (kind) => () => console.log(kind)
holdfast.withLock(name, {{ waitMs, ttlMs: 5000 }}, work('lock'))
await sleep(1000)
holdfast.withLock(name, {{ waitMs, ttlMs: 5000, maxStepMs: 60_000 }}, work('limited lock'))
await sleep(1000)
holdfast.once(name, {{ waitMs, ttlMs: 5000, everyMs: 3_600_000 }}, work('once'))
await sleep(1000)
holdfast.lead(name, {{}}, work('lead'))
await sleep(200) // The last request has no response yet.
console.log('blocked')
readSync(0, Buffer.alloc(1))
"""


def await_waiters(cluster, name, count, seconds=PATIENCE_S):
    wait_until(lambda: state(cluster, name)["waiters"] == count, f"{count} waiters of {name}", seconds, interval_s=0.3)


STEP_AT_SENDING_PROGRAM = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
import {{ readSync }} from 'node:fs'
const [holdfast, name, send] = [new Holdfast(), process.env.NAME, fetch]
let blocksAt = new RegExp(process.env.BLOCKS_AT)
globalThis.fetch = (url, options) => {{
  if (blocksAt?.test(new Headers(options.headers).get('accept'))) {{
    blocksAt = console.log('blocked')
    readSync(0, Buffer.alloc(1))
  }}
  return send(url, options)
}}
await holdfast.once(name, {{ waitMs: 600_000, ttlMs: 5000, everyMs: 3_600_000 }}, () => console.log('ran'))
"""


def test_frozen_waiter_leaves_the_queue_and_a_healthy_one_keeps_its_place(clients, cluster):
    def scenario(client):
        with ExitStack() as stack:
            holder = stack.enter_context(holdfast.sync.connect(cluster.url, cluster.api_key))
            healthy, frozen, unseen = (f"{client.name}/{each}" for each in ("healthy", "frozen", "unseen"))
            locks = {name: holder.lock(name).acquire() for name in (healthy, frozen, unseen)}
            workers = {}
            for name in locks:
                workers[name] = stack.enter_context(Worker(client, cluster, name=name))
                await_waiters(cluster, name, 1)
            later = holder.lock(healthy, wait=120)
            acquired = stack.enter_context(ThreadPoolExecutor(1)).submit(lambda: later.acquire().release())
            await_waiters(cluster, healthy, 2)
            for name in (frozen, unseen):
                if client.name == "php":  # Its helper must notice that.
                    workers[name].process.send_signal(signal.SIGSTOP)
                else:
                    workers[name].signal_all(signal.SIGSTOP)
            locks[unseen].release()
            await_waiters(cluster, frozen, 0, LEAVE_S_MAX)
            wait_until(lambda: not state(cluster, unseen)["held"], "the unseen grant to expire", LEASE_S_MAX / 4)
            locks[healthy].release()
            workers[healthy].await_grant()
            assert not acquired.done()
            workers[healthy].releases()
            locks[frozen].release()
            workers[frozen].signal_all(signal.SIGCONT)
            workers[frozen].await_grant()

    for_each(clients, scenario)


def test_waiters_in_node_keep_their_places_through_a_long_step(cluster):
    name, command = "blocked in Node", ["node", "--input-type=module", "-e", BLOCKED_PROGRAM]
    with holdfast.sync.connect(cluster.url, cluster.api_key) as holder, ExitStack() as stack:
        lock = holder.lock(name).acquire()
        program = stack.enter_context(Program(command, cluster, stdin=subprocess.PIPE, NAME=name))
        assert program.said() == "blocked"
        await_waiters(cluster, name, 4)
        later = stack.enter_context(ThreadPoolExecutor(1)).submit(lambda: holder.lock(name, wait=120).acquire())
        await_waiters(cluster, name, 5)
        end = time.monotonic() + LEAVE_S_MAX + 5
        while time.monotonic() < end:
            assert state(cluster, name)["waiters"] == 5
            time.sleep(0.5)
        program.send("")
        lock.release()
        later.result()
        assert [program.said(5) for _ in range(5)] == ["lock", "limited lock", "once", "lead", "(the end)"]


def test_step_in_node_that_begins_before_a_request_has_left_costs_neither_a_place_nor_a_window(cluster):
    command = ["node", "--input-type=module", "-e", STEP_AT_SENDING_PROGRAM]
    with holdfast.sync.connect(cluster.url, cluster.api_key) as holder, ExitStack() as stack:
        lock = holder.lock("at a repeat").acquire()
        programs = [
            stack.enter_context(Program(command, cluster, stdin=subprocess.PIPE, NAME=name, BLOCKS_AT=accept))
            for name, accept in (("at the start", "waited=0"), ("at a repeat", "pass="))
        ]
        assert [program.said() for program in programs] == ["blocked", "blocked"]
        end = time.monotonic() + 13  # The group would have dropped the waiter, and expired the job's lock.
        while time.monotonic() < end:
            assert state(cluster, "at a repeat")["waiters"] == 1
            time.sleep(0.5)
        lock.release()
        for program in programs:
            program.send("")
            assert program.said() == "ran"


def tenant_key(cluster, tenant, **quotas):
    async def create():
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            return (await admin.create_tenant(tenant, **quotas)).api_key

    return asyncio.run(create())


def test_full_queue_delays_a_waiter(languages, cluster):
    key = tenant_key(cluster, "short-queues", waiters_per_lock=1)

    def scenario(client):
        with holdfast.sync.connect(cluster.url, key) as holder, ExitStack() as stack:
            lock = holder.lock(client.name).acquire()
            workers = [
                stack.enter_context(Worker(client, cluster, name=client.name, HOLDFAST_API_KEY=key)) for _ in range(2)
            ]
            wait_until(lambda: holder.get(client.name).waiters, "the first waiter", PATIENCE_S, interval_s=0.3)
            time.sleep(2)  # The other one is refused meanwhile.
            lock.release()
            while workers:
                wait_until(lambda: any(each.has_said_more() for each in workers), "a grant", PATIENCE_S)
                worker = next(each for each in workers if each.has_said_more())
                worker.await_grant()
                worker.releases()
                workers.remove(worker)

    for_each(languages, scenario)


def test_quota_without_waiters_fails_at_once(languages, cluster):
    key = tenant_key(cluster, "no-queues", waiters=0)

    def scenario(client):
        with holdfast.sync.connect(cluster.url, key) as holder, holder.lock(f"refused/{client.name}"):
            assert "'waiters'" in error_of(client, cluster, cluster.http_url, HOLDFAST_API_KEY=key)

    for_each(languages, scenario)
