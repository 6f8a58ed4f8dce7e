"""Starts load processes, measures them and the servers over one time window, and builds the report."""

from __future__ import annotations

import contextlib
import heapq
import secrets
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence

import msgspec

from holdfast._transport.url import Address, parse_url
from holdfast.cluster import ClusterStatus, fetch_status

from . import report
from .processes import ComponentPids
from .report import CpuCost, Report
from .spawning import EXIT_TIMEOUT_S, BenchFailed, divide, load_processes, require_pipe, require_success, send
from .spec import LoadShare, Measurements, Spec, Window
from .work import ServerCounters, ServerWork

WARM_UP_S = 1.0


def measure(url: str, api_key: str, spec: Spec, *, operator_key: str = "") -> Report:
    """Run the workload ``spec`` against the cluster at ``url`` and return the results.

    The servers' CPU time is reported only with ``operator_key``. Raises ``ValueError`` for an invalid spec,
    :class:`BenchFailed` if a load process fails, and the SDK's errors if the service does.
    """
    spec.validate()
    address: Address = parse_url(url)
    status = fetch_status(address, api_key)
    if operator_key:
        status = fetch_status(address, operator_key)
    with contextlib.ExitStack() as stack:
        release_time_file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="holdfast-bench-"))
        release_time_file.write(bytes(8))
        release_time_file.flush()
        shares = _split_workload(spec, url, api_key, release_time_file.name)
        processes = stack.enter_context(load_processes(f"{__package__}.load", shares))
        _await_ready(processes)
        time.sleep(WARM_UP_S)
        pids = ComponentPids.from_status(status, [process.pid for process in processes])
        before = _read_counters(address, operator_key, pids)
        cpu_before_s, since = pids.cpu_seconds(), time.monotonic()
        time.sleep(spec.seconds)
        cpu_after_s, window = pids.cpu_seconds(), Window(since, time.monotonic())
        after = _read_counters(address, operator_key, pids)
        samples = _collect_measurements(processes, window)
    rate = len(samples.cycles) / (window.until - window.since)
    work = before.work_until(after, rate) if before is not None and after is not None else None
    cpu = report.cpu_per_unit(cpu_before_s, cpu_after_s, len(samples.cycles))
    return _build_report(spec, status, window, cpu, samples, work)


def _read_counters(address: Address, operator_key: str, pids: ComponentPids) -> ServerCounters | None:
    return ServerCounters.from_status(fetch_status(address, operator_key), pids.servers) if operator_key else None


def _split_workload(spec: Spec, url: str, api_key: str, release_time_file: str) -> list[LoadShare]:
    run_id = secrets.token_hex(4)
    return [
        LoadShare(url, api_key, spec.mode, run_id, workers.start, len(workers), release_time_file)
        for workers in divide(spec.concurrency, spec.processes)
    ]


def _await_ready(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    """Wait until all load processes are connected and generating load."""
    for process in processes:
        if require_pipe(process.stdout).readline() != b"ready\n":
            raise BenchFailed(f"a load process exited with code {process.wait(EXIT_TIMEOUT_S)}")


def _collect_measurements(processes: Sequence[subprocess.Popen[bytes]], window: Window) -> Measurements:
    """Send the measured time interval to the load processes, which ends them, and merge their results."""
    for process in processes:
        send(process, window)
    results = []
    for process in processes:
        output = require_pipe(process.stdout).read()
        require_success(process)
        results.append(msgspec.msgpack.decode(output, type=Measurements))
    errors: Counter[str] = Counter()
    for samples in results:
        errors.update(samples.errors)
    return Measurements(
        list(heapq.merge(*(samples.acquires for samples in results))),
        list(heapq.merge(*(samples.cycles for samples in results))),
        list(heapq.merge(*(samples.handoffs for samples in results))),
        dict(errors),
    )


def _build_report(
    spec: Spec,
    status: ClusterStatus,
    window: Window,
    cpu: CpuCost,
    samples: Measurements,
    work: ServerWork | None,
) -> Report:
    cycles = len(samples.cycles)
    return Report(
        spec=spec,
        cycles=cycles,
        cycles_per_s=round(cycles / (window.until - window.since), 1),
        acquire_ms=report.quantiles(samples.acquires),
        cycle_ms=report.quantiles(samples.cycles),
        handoff_ms=report.quantiles(samples.handoffs),
        cpu_us_per_cycle=cpu,
        work=work,
        errors=samples.errors,
        nodes=len(status.nodes),
        groups=report.group_count(status),
        machine=report.machine(),
        commit=report.commit(),
        at=report.now(),
    )
