"""Runs heavy contention without a cycle. ``HOLDFAST_TEST_CONTENTION_S`` sets the duration."""

import os

import pytest

import holdfast.admin

SECONDS = int(os.environ.get("HOLDFAST_TEST_CONTENTION_S", "600"))


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(SECONDS + 300)
async def test_heavy_contention_without_a_cycle_reports_no_deadlock(service, urls, run):
    ways = [(way, style) for way in urls for style in ("threads", "tasks")]
    programs = [run(way, "contend", style, SECONDS, seed) for seed, (way, style) in enumerate(ways)]

    outputs = [program.communicate()[0] for program in programs]

    assert [program.returncode for program in programs] == [0] * len(programs), outputs
    print(*outputs, sep="")
    assert [line for output in outputs for line in output.splitlines() if "holdfast:deadlock " in line] == []
    rounds, long_waits = (sum(int(output.split()[at]) for output in outputs) for at in (-2, -1))
    print(f"{rounds} rounds, of which {long_waits} waited for more than two seconds")
    assert long_waits
    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        assert not [each for each in await admin.deadlocks() if each.waiters[0].waits_for.startswith("contended/")]
