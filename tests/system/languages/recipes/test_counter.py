"""Leaders in Go, Java, JavaScript and Python count in one checkpoint while processes fail and groups are added.

In each round, every leader, a node and the router are killed once and frozen once. ``HOLDFAST_TEST_COUNTER_ROUNDS``
sets the number of rounds. A longer run needs a higher ``--timeout``.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from functools import partial

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.support.polling import until, wait_until

from ..scenario import PATIENCE_S
from .programs import NEEDS

pytestmark = [pytest.mark.long, needs(*(program for programs in NEEDS.values() for program in programs))]

ROUNDS = int(os.environ.get("HOLDFAST_TEST_COUNTER_ROUNDS", "1"))
NAME = "counter"
"""A name that leaves group 1 when there are three groups."""
TTL_MS = 1000


@pytest.fixture
def cluster():
    with LocalCluster(shape=Shape(3, 1, 3)) as cluster:
        yield cluster


class Leaders:
    """One program for each language, and the ``(token, value, language)`` of all their loads and acknowledged saves."""

    def __init__(self, start_in):
        self._start_in = start_in
        self.programs, self.loads, self.saves = {}, [], []

    def start(self):
        self.programs = {language: self._start_in(language, "count", NAME, TTL_MS) for language in NEEDS}
        for language in NEEDS:
            self.await_save(language)

    def await_save(self, *languages):
        """Wait until one of these languages has saved in a term that is later than all known ones."""
        self._read()
        known, first = max(self.loads, default=[0])[0], len(self.saves)

        def has_saved():
            self._read()
            return any(token > known and language in languages for token, _, language in self.saves[first:])

        wait_until(has_saved, f"a save in {' or '.join(languages)}", 2 * PATIENCE_S)

    def kill(self, language):
        program = self.programs.pop(language)
        program.process.kill()
        for line in iter(program.said, "(the end)"):
            self._record(line, language)

    def _read(self):
        for language, program in self.programs.items():
            while program.has_said_more():
                self._record(program.said(), language)

    def _record(self, line, language):
        match line.split():
            case ["loaded" | "saved" as event, token, value]:
                (self.loads if event == "loaded" else self.saves).append((int(token), int(value), language))
            case words:
                assert words[0] == "failed", f"{language}: {line}"
                print(language, line)


def fail_leaders(leaders):
    for language in NEEDS:
        leaders.await_save(language)
        process = leaders.programs[language].process
        process.send_signal(signal.SIGSTOP)
        leaders.await_save(*NEEDS.keys() - {language})
        process.send_signal(signal.SIGCONT)  # It goes on with a value that is out of date.
    for language in NEEDS:
        leaders.await_save(language)
        leaders.kill(language)


def fail_servers(cluster, leaders):
    await_save = partial(leaders.await_save, *NEEDS)
    for fault in (signal.SIGKILL, signal.SIGSTOP):
        cluster.ready(all_nodes=True)
        node = cluster.status().leaders()[asyncio.run(group_of_counter(cluster))]
        await_save()
        cluster.kill(node, fault)
        await_save()
        if fault == signal.SIGKILL:
            cluster.restart(node)
        else:
            cluster.kill(node, signal.SIGCONT)
    await_save()
    cluster.router.signal(signal.SIGSTOP)
    time.sleep(2 * TTL_MS / 1000)  # The leader's lease ends while its requests wait in the router's sockets.
    cluster.router.signal(signal.SIGCONT)
    await_save()
    cluster.restart_router()


async def group_of_counter(cluster):
    async with holdfast.connect(cluster.url, cluster.api_key, timeout=PATIENCE_S) as client:
        await client.get(NAME)
        return client._transport.core.group_of(NAME).number


async def set_groups(cluster, groups):
    async with cluster.admin() as admin:
        await admin.set_cluster(groups=groups)


async def await_move(cluster, groups):
    """Wait until the counter has followed its slot. It stays behind as a straggler while it has candidates."""

    async def has_moved():
        return (await group_of_counter(cluster) == 1) == (groups == 1)

    await until(has_moved, 2 * PATIENCE_S, interval_s=0.2)
    async with cluster.admin() as admin:
        info = await admin.wait_until_settled(timeout=2 * PATIENCE_S)
        assert info.settled, f"the cluster waits for {info.waiting}"


def test_no_leader_loads_a_value_older_than_the_last_acknowledged_save(start_in, cluster):
    leaders = Leaders(start_in)
    leaders.start()
    for number in range(ROUNDS):
        groups = 1 if number % 2 else 3
        asyncio.run(set_groups(cluster, groups))
        fail_servers(cluster, leaders)
        fail_leaders(leaders)
        asyncio.run(await_move(cluster, groups))
        leaders.start()

    # A term's load sorts before its saves. A deposed leader's load may be late, and then has a later term's value.
    events = sorted(
        [(token, False, *rest) for token, *rest in leaders.loads]
        + [(token, True, *rest) for token, *rest in leaders.saves]
    )
    acknowledged = 0
    for token, is_save, value, language in events:
        if is_save:
            assert value > acknowledged, f"{language} saved {value} under token {token}, after {acknowledged}"
            acknowledged = value
        else:
            assert value >= acknowledged, f"{language} loaded {value} under token {token}, after {acknowledged}"
    print(f"{len(leaders.loads)} loads and {len(leaders.saves)} acknowledged saves, up to {acknowledged}")
