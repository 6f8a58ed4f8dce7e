"""Runs the bulk load processes, shows their progress, and builds the report."""

from __future__ import annotations

import os
import secrets
import select
import time
from collections.abc import Callable, Iterator
from typing import IO, Final

import msgspec

from holdfast._transport.url import parse_url
from holdfast.cluster import fetch_status
from holdfast_cli.bench import report
from holdfast_cli.bench.processes import ComponentPids
from holdfast_cli.bench.report import CpuCost, Machine
from holdfast_cli.bench.spawning import BenchFailed, divide, load_processes, require_success
from holdfast_cli.bench.work import OPERATIONS_PER_CYCLE

from .events import AnyEvent, BulkShare, BulkSpec
from .tally import Tally

PROGRESS_S: Final = 1.0
PROGRESS_STEPS: Final = 10
"""The least number of progress messages in a run with a given number of operations."""
STALL_S: Final = 60.0
"""The time without a completed operation after which the run fails."""
READ_BYTES: Final = 1 << 16


class BulkReport(msgspec.Struct, frozen=True):
    """The results of one bulk run.

    Attributes:
        operations: The grants and the confirmed releases. A name that was skipped, or whose call failed, is not one.
        skipped: The tries that found their name held.
        names_per_call: The mean size of an acquire.
        longest_pause_ms: The longest time in which no caller completed an operation.
        violations: The number of calls that showed a second holder, a token that did not increase or a lost lock.
        examples: The first violation of each kind.
        errors: The number of failed calls, by error class.
    """

    spec: BulkSpec
    operations: int
    seconds: float
    operations_per_s: float
    skipped: int
    names_per_call: float
    longest_pause_ms: float
    slowest_call_ms: float
    cpu_us_per_operation: CpuCost
    violations: int
    examples: list[str]
    errors: dict[str, int]
    nodes: int
    groups: int
    machine: Machine
    commit: str
    at: str


def measure_bulk(
    url: str, api_key: str, spec: BulkSpec, show: Callable[[str], None], *, operator_key: str = ""
) -> BulkReport:
    """Run the workload against the cluster at ``url``, and pass messages on its progress to ``show``.

    The servers' CPU time is reported only with ``operator_key``. Raises ``ValueError`` for an invalid spec,
    :class:`BenchFailed` if the load fails, ``CommandError`` if the key does not allow it, and the SDK's errors.
    """
    spec.validate()
    status = fetch_status(parse_url(url), api_key)
    if operator_key:
        status = fetch_status(parse_url(url), operator_key)
    read_end, write_end = os.pipe()
    with (
        open(read_end, "rb", buffering=0) as pipe,
        open(write_end, "wb") as our_write_end,
        load_processes(f"{__package__}.load", _split_workload(spec, url, api_key), write_end) as processes,
    ):
        our_write_end.close()
        pids = ComponentPids.from_status(status, [process.pid for process in processes])
        select.select([pipe], [], [], STALL_S)  # The time starts when the first process has connected.
        before_s, tally = pids.cpu_seconds(), Tally()
        _follow(pipe, spec, tally, show)
        after_s = pids.cpu_seconds()  # The load processes remain in /proc until they are waited for.
        for process in processes:
            require_success(process)
    pace = tally.pace
    if not pace.operations:
        raise BenchFailed(_stall_text(tally))
    seconds = pace.latest_s - pace.began_s
    return BulkReport(
        spec=spec,
        operations=pace.operations,
        seconds=round(seconds, 3),
        operations_per_s=round(pace.operations / seconds, 1),
        skipped=tally.skipped,
        names_per_call=round(tally.tried / tally.acquires, 1),
        longest_pause_ms=round(1000 * pace.longest_pause_s, 1),
        slowest_call_ms=round(1000 * pace.slowest_call_s, 1),
        cpu_us_per_operation=report.cpu_per_unit(before_s, after_s, pace.operations),
        violations=tally.violations,
        examples=list(tally.examples.values()),
        errors=dict(tally.errors),
        nodes=len(status.nodes),
        groups=report.group_count(status),
        machine=report.machine(),
        commit=report.commit(),
        at=report.now(),
    )


def _split_workload(spec: BulkSpec, url: str, api_key: str) -> list[BulkShare]:
    prefix = f"bench/{secrets.token_hex(4)}"
    cycles = divide((spec.operations or 0) // OPERATIONS_PER_CYCLE, spec.processes)
    return [
        BulkShare(url, api_key, prefix, list(callers), spec.names, spec.seconds, len(own) if spec.operations else None)
        for callers, own in zip(divide(spec.concurrency, spec.processes), cycles, strict=True)
    ]


def _follow(pipe: IO[bytes], spec: BulkSpec, tally: Tally, show: Callable[[str], None]) -> None:
    """Add the events to the tally until all load processes have exited."""
    pace, total = tally.pace, f" of {spec.operations:,}" if spec.operations else ""
    shown_s, shown_step, shown_examples = pace.began_s, -1, 0
    for events in _read_events(pipe):
        for event in events:
            tally.add(event)
        for example in list(tally.examples.values())[shown_examples:]:
            show(f"violation: {example}")
            shown_examples += 1
        now_s, step = time.monotonic(), PROGRESS_STEPS * pace.operations // spec.operations if spec.operations else 0
        if now_s - pace.latest_s > STALL_S:
            raise BenchFailed(_stall_text(tally))
        if now_s - shown_s >= PROGRESS_S or step > shown_step:
            show(f"{pace.operations:,}{total} operations after {now_s - pace.began_s:.1f} s")
            shown_s, shown_step = now_s, step


def _read_events(pipe: IO[bytes]) -> Iterator[list[AnyEvent]]:
    """Yield the events as they arrive, and an empty list whenever none has arrived for a while."""
    decoder, rest = msgspec.json.Decoder(AnyEvent), b""
    while True:
        if not select.select([pipe], [], [], PROGRESS_S)[0]:
            yield []
        elif data := pipe.read(READ_BYTES):
            lines, _, rest = (rest + data).rpartition(b"\n")
            yield decoder.decode_lines(lines)
        else:
            return


def _stall_text(tally: Tally) -> str:
    cause = tally.latest_error or "check the cluster with 'holdfast status'"
    return f"no operation has succeeded for {time.monotonic() - tally.pace.latest_s:.0f} s: {cause}"
