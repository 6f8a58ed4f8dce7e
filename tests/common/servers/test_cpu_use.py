"""A node reports a lasting use of its core, but not a burst."""

from __future__ import annotations

from holdfast_common.protocol.limits import CPU_WINDOW_S
from holdfast_common.servers.health import CPU_SHORT
from holdfast_common.servers.telemetry.cpu_use import SAMPLE_EVERY_S, CpuUse


async def test_cpu_use_is_the_mean_of_a_whole_window() -> None:
    now_s = cpu_s = 0.0
    use = CpuUse(lambda: now_s, lambda: cpu_s)

    def after(seconds: int, cores: float) -> float | None:
        nonlocal now_s, cpu_s
        for _ in range(seconds // SAMPLE_EVERY_S):
            now_s, cpu_s = now_s + SAMPLE_EVERY_S, cpu_s + SAMPLE_EVERY_S * cores
            use.sample()
            use.close()
        return use.cores()

    assert after(60, 1.0) is None, "a busy start"
    assert after(CPU_WINDOW_S, 0.5) == 0.5
    assert 0.5 < (after(120, 1.0) or 0) < CPU_SHORT, "a burst"
    assert use.recent_cores() == 1.0
    assert after(CPU_WINDOW_S, 0.9) == 0.9
