"""Play one scenario for many ways at the same time."""

from __future__ import annotations

import asyncio
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

from .case import LONG_TTL_S, Case
from .checks import check_grants, check_safety
from .holder import Late, NotKept
from .scenarios import Scenario
from .stage import Stage
from .stalls import Stalls, is_inconclusive, longest_pause_s
from .ways import Trait, Way

TTL_FACTORS = (1, 3, 6)
LATE_NOTICE_TTL_S = 9
"""The TTL of a way that learns of a steal only towards its deadline, in the scenarios that wait for a loss."""


def play(
    scenario: Scenario, ways: list[Way], built: Path, create_stage: Callable[..., Stage] = Stage
) -> dict[str, str]:
    """Return for each way's id why it failed, or an empty string.

    A holder has to keep its lock only through a short outage, and cannot be on time while the proxy stands still. If a
    delay that was measured on a busy machine explains a failure, that way is played again with a longer TTL and must
    then pass. An overlap, a wrong token or a missed bound of guarantee 9 always fails at once.
    """
    failures = {}
    for factor in TTL_FACTORS:
        results, ways = asyncio.run(_play(scenario, ways, built, create_stage, factor))
        failures |= results
        if not ways:
            break
    return failures


def _ttl_s(scenario: Scenario, way: Way, factor: int) -> int:
    if scenario.ttl_s < LONG_TTL_S:
        return scenario.ttl_s * factor
    return LATE_NOTICE_TTL_S * factor if way.has(Trait.NOTICES_LATE) and 7 in scenario.guarantees else scenario.ttl_s


async def _play(
    scenario: Scenario, ways: list[Way], built: Path, create_stage: Callable[..., Stage], factor: int
) -> tuple[dict[str, str], list[Way]]:
    inconclusive = []

    async def run_checks(case: Case) -> None:
        try:
            try:
                await scenario.play(case)
            finally:
                playing.remove(case)
                stage.leave()
            await case.check_end()
        except NotKept:
            check_grants(case.callers)
            raise
        except Late:
            check_safety(case.callers)
            raise

    async def run(case: Case) -> str:
        try:
            async with case.running():
                await run_checks(case)
        except Exception as error:  # noqa: BLE001 - the test of this way reports it
            if case in playing:
                stage.leave()
            outage_s = max(stage.longest_fault_s, longest_pause_s(case.callers))
            if is_inconclusive(error, case.ttl_s, stall_s=stalls.longest_s, outage_s=outage_s):
                inconclusive.append(case.way)
            return f"{_summary(error)}\n{case.describe(stalls)}"
        return ""

    # The path of a socket has at most 107 bytes, which pytest's own folders can exceed.
    with tempfile.TemporaryDirectory(prefix="holders-") as folder:
        stage = create_stage(Path(folder), built, len(ways))
        async with stage.running(agent_reloads="agent_reload" in scenario.id):
            stalls = Stalls()
            watching = asyncio.create_task(stalls.watch())
            playing = [Case(stage, way, _ttl_s(scenario, way, factor)) for way in ways]
            results = await asyncio.gather(*map(run, playing))
            watching.cancel()
    return {way.id: result for way, result in zip(ways, results, strict=True)}, inconclusive


def _summary(error: Exception) -> str:
    return str(error) if isinstance(error, AssertionError) else "".join(traceback.format_exception(error))
