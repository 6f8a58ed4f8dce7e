"""Measure the restart of one etcd member with leased keys, just before its next snapshot."""

from __future__ import annotations

import base64
import json
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from loadtests.compare import lean_client
from loadtests.compare.peers.etcd import Etcd
from loadtests.harness.filler import HELD_TTL_MS, held_name
from loadtests.harness.used import NEARLY, TIMEOUT_S
from loadtests.harness.workers import RunFailed
from loadtests.interfaces.loads import REFERENCES, Load
from loadtests.interfaces.services import service_of
from loadtests.interfaces.turns import connected

from .restart_costs import MIB, Cost, Row, median_cost, peak_mib

KEYS_PER_LEASE = 128
"""The most that one transaction can write."""
WRITERS = 4
CYCLES = Load(REFERENCES[True], 64)
TURN_S = 0.05


class _Member(Etcd):
    members = 1

    def call(self, method: str, **request: object) -> dict[str, Any]:
        url = f"http://127.0.0.1:{self._clients[0]}/v3/{method}"
        with urllib.request.urlopen(url, json.dumps(request).encode(), TIMEOUT_S) as response:
            return dict(json.load(response))

    def hold(self, numbers: range) -> None:
        lease = self.call("lease/grant", TTL=HELD_TTL_MS // 1000)["ID"]
        self.call("kv/txn", success=[{"requestPut": {"key": _key(held_name(at)), "lease": lease}} for at in numbers])

    def read(self, **request: object) -> dict[str, Any]:
        return self.call("kv/range", key=_key(held_name(0)), **request)

    def snapshot_index(self) -> int:
        files = self.directory.glob("m0/member/snap/*.snap")
        return max((int(file.stem.partition("-")[2], 16) for file in files), default=0)

    def reach_worst(self) -> int:
        """Run cycles until the second snapshot is nearly due, and return the number of entries since the first."""
        with connected(CYCLES, service_of(self, lean_client.build(self.directory / "lean"))) as callers:
            while not (period := self.snapshot_index()):
                callers.turn(TURN_S)
            # By default etcd keeps every revision, so without this its restart would have no worst moment.
            self.call("kv/compaction", revision=self.read()["header"]["revision"], physical=True)
            while (entries := self.log_entries() - self.snapshot_index()) < NEARLY * period:
                callers.turn(TURN_S)
        return entries

    def restart(self) -> Cost:
        (server,) = self.servers
        server.kill()
        began = time.monotonic()
        server.start()
        server.wait_until(lambda: bool(self.read()), TIMEOUT_S)
        return Cost.of(server.pid, began)


def _key(name: str) -> str:
    return base64.b64encode(name.encode()).decode()


def etcd_row(locks: int, repetitions: int) -> Row:
    if missing := Etcd.missing() or lean_client.missing():
        raise RunFailed(missing)
    with _Member() as member, ThreadPoolExecutor(WRITERS) as writers:
        new = median_cost(member.restart, repetitions)
        list(writers.map(member.hold, (range(locks)[at:][:KEYS_PER_LEASE] for at in range(0, locks, KEYS_PER_LEASE))))
        entries, running_mib = member.reach_worst(), peak_mib(*member.pids())
        # etcd allocates its files in advance, so this is more than it has written.
        journal_mib = sum(file.stat().st_size for file in member.directory.glob("m0/member/wal/*.wal")) / MIB
        used = median_cost(member.restart, repetitions)
        if (held := int(member.read(range_end=_key(held_name(locks)), count_only=True).get("count", 0))) != locks:
            raise RunFailed(f"the restarted etcd must have {locks:,} keys, got {held:,}")
        return Row(f"etcd {member.version()}", locks, 1, entries, journal_mib, running_mib, new, used)
