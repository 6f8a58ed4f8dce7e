"""Play one scenario for many ways at the same time."""

from __future__ import annotations

import asyncio
import tempfile
import traceback
from pathlib import Path

from .case import Case, NotKept
from .scenarios import Scenario
from .stage import Stage
from .ways import Way

SHORT_OUTAGE = 0.2
"""The share of the TTL that an outage may last. A holder that asks the agent can be down to 2/9 of its TTL."""
TTL_FACTORS = (1, 3)


def play(scenario: Scenario, ways: list[Way], built: Path) -> dict[str, str]:
    """Return for each way's id why it failed, or an empty string.

    A holder has to keep its lock only through a short outage. If a restart took longer on a busy machine, the ways
    that lost their locks are played again with a longer TTL. They must have passed all other checks.
    """
    failures = {}
    for factor in TTL_FACTORS:
        results, ways = asyncio.run(_play(scenario, ways, built, scenario.ttl_s * factor))
        failures |= results
        if not ways:
            break
    return failures


async def _play(scenario: Scenario, ways: list[Way], built: Path, ttl_s: int) -> tuple[dict[str, str], list[Way]]:
    not_kept = []

    async def run(case: Case) -> str:
        try:
            async with case.running():
                try:
                    await scenario.play(case)
                except NotKept:
                    case.check_grants()
                    not_kept.append(case.way)
                    raise
                finally:
                    playing.remove(case)
                    stage.leave()
                await case.check_end()
        except Exception as error:  # noqa: BLE001 - the test of this way reports it
            if case in playing:
                stage.leave()
            return f"{_summary(error)}\n{case.describe()}"
        return ""

    # The path of a socket has at most 107 bytes, which pytest's own folders can exceed.
    with tempfile.TemporaryDirectory(prefix="holders-") as folder:
        stage = Stage(Path(folder), built, len(ways))
        async with stage.running(agent_reloads="agent_reload" in scenario.id):
            playing = [Case(stage, way, ttl_s) for way in ways]
            results = await asyncio.gather(*map(run, playing))
    was_slow = stage.longest_fault_s > SHORT_OUTAGE * ttl_s
    return {way.id: result for way, result in zip(ways, results, strict=True)}, not_kept if was_slow else []


def _summary(error: Exception) -> str:
    return str(error) if isinstance(error, AssertionError) else "".join(traceback.format_exception(error))
