"""The option, the warnings and the question that keep ``holdfast init --from`` safe."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING

import typer

from holdfast_cli.durations import parse_seconds
from holdfast_cli.output import format_duration, format_time

if TYPE_CHECKING:
    from holdfast_shard.backup.summary import Summary

CLOSED_FOR_MAX_S = 30 * 86_400


def confirm_old_cluster_stopped(cluster: str) -> None:
    """Ask on the terminal, and abort the command unless the operator confirms."""
    question = f"Are all nodes and routers of cluster {cluster} stopped, never to be started again?"
    typer.confirm(question, abort=True, err=True)


def parse_closed_ms(text: str | None) -> int:
    """Parse ``--closed-for``, the time for which the restored cluster grants no locks, into milliseconds."""
    if text is None:
        raise typer.BadParameter(
            "--closed-for is required: give the longest TTL in use plus its lock delay. Holders of the old cluster can "
            "rely on their locks for that long, and the backup does not know the leases that began after it"
        )
    closed_s = parse_seconds(text, "--closed-for")
    if not 0 <= closed_s <= CLOSED_FOR_MAX_S:
        raise typer.BadParameter(f"the duration must be between 0 and 30 days, got {text}", param_hint="--closed-for")
    return math.ceil(closed_s * 1000)


def restore_warnings(summary: Summary, closed_ms: int, *, rerun_windows: bool) -> list[str]:
    """List what a restore can lose or repeat, if the new cluster grants no locks for its first ``closed_ms``."""
    taken_at = format_time(summary.taken_ms)
    warnings = [
        f"API keys that were revoked after {taken_at} work again: revoke them, and repeat other changes of tenants",
        f"offers made after {taken_at} are lost, and work that was done after that is offered again",
        f"checkpoints are those of the backup, so work that was done after {taken_at} is repeated",
    ]
    if rerun_windows:
        warnings.append(f"a job that ran after {taken_at} can run again in the same window")
    else:
        warnings.append("all current windows count as used, so a job without retry that has not run yet misses one")
    if closed_ms < summary.longest_lease_ms:
        warnings.append(
            f"--closed-for is shorter than a lease in the backup ({format_duration(summary.longest_lease_ms)}): unless "
            "the old cluster has been stopped for the difference, two clients can hold the same lock"
        )
    if summary.redis_keys:
        warnings.append(
            f"Redis keys created or extended after {taken_at} are protected only while the cluster is closed"
        )
    if summary.slots_missing:
        warnings.append(f"the backup lacks {summary.slots_missing} slots, whose marks and Redis keys are lost")
    if summary.taken_ms > time.time() * 1000 + 1000:
        warnings.append("the backup is from the future: if this machine's clock is behind, fencing tokens can fall")
    return warnings
