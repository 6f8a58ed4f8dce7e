"""Runs the bulk load on etcd: one transaction creates all keys of a call, and another deletes them."""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections.abc import Callable, Iterable
from typing import Any

from holdfast_cli.bench.bulk import BulkSpec
from holdfast_cli.bench.bulk.harness import STALL_S
from holdfast_cli.bench.bulk.names import BulkNames
from holdfast_cli.bench.bulk.tally import Pace
from holdfast_cli.bench.load import PAUSE_AFTER_ERROR_S
from loadtests.compare.clients import etcd_calls
from loadtests.compare.clients.etcd_transaction import deleting, putting
from loadtests.compare.peers.etcd import TRANSACTION, Etcd
from loadtests.harness.servers import Fault
from loadtests.harness.workers import RunFailed

from .runs import Run, Servers


async def run(etcd: Etcd, spec: BulkSpec, kill_at: int | None = None) -> Run:
    def kill_leader() -> Callable[[], None]:
        etcd.fail_leader(0, Fault.KILL)
        return etcd.restore

    assert etcd.fails_over is not None
    session = await etcd_calls.session(etcd.target(etcd.fails_over if kill_at else TRANSACTION))
    call = session.call("/etcdserverpb.KV/Txn", "TxnRequest", "TxnResponse")
    servers, pace, failed_calls = Servers(etcd.pids, kill_leader, kill_at), Pace(), 0
    end_s, total = pace.began_s + (spec.seconds or math.inf), spec.operations or math.inf

    async def transact(parts: Iterable[Any]) -> int:
        """Send the parts as one transaction, and return its revision."""
        began_s, request = time.monotonic(), etcd_calls.MESSAGES.TxnRequest()
        for part in parts:
            request.MergeFrom(part)
        response = await call(request, timeout=session.call_timeout_s)
        if not response.succeeded:
            raise RunFailed("etcd has refused a transaction on keys that only its caller uses")
        pace.add(spec.names, time.monotonic() - began_s)
        servers.on_progress(pace.operations)
        return int(response.header.revision)

    async def cycle(names: BulkNames) -> None:
        held: tuple[list[bytes], int] | None = None
        while (is_running := time.monotonic() < end_s and pace.operations < total) or held:
            acquired = None
            if is_running:
                keys = [name.encode() for name in names.own(spec.names)]
                acquired = keys, await transact(putting(key, session.lease) for key in keys)
            if held:
                await transact(deleting(key, held[1]) for key in held[0])
            held = acquired

    async def run_caller(number: int) -> None:
        nonlocal failed_calls
        while time.monotonic() - pace.latest_s < STALL_S:
            try:
                # A failed call may have left its keys behind, so the caller continues with other names.
                return await cycle(BulkNames(f"bench/{secrets.token_hex(4)}", number, spec.names))
            except etcd_calls.ERRORS:
                failed_calls += 1
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)
        raise RunFailed(f"etcd has completed no transaction for {STALL_S:g} s")

    try:
        await asyncio.gather(*map(run_caller, range(spec.concurrency)))
    finally:
        await session.close()
    return Run(
        spec.names, pace.operations, pace.latest_s - pace.began_s, servers.finish(), pace.longest_pause_s,
        pace.slowest_call_s, failed_calls,
    )  # fmt: skip
