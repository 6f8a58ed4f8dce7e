"""The times at which automatic renewals are sent (``docs/internals/adr/0008-batching.md``).

Ticks are multiples of a length in Unix time, so that the renewals of all machines share log entries and syncs.
``offset_ms`` is Unix time minus the lease clock. If it is wrong, a renewal only misses the others.
"""

from __future__ import annotations

from typing import Final

from .runtime import BUCKET_MS

TICK_MS: Final = 256
TICKS_MS: Final = (TICK_MS, 320, 192, 128, 64, 32, 16)
"""The tick lengths, in order of preference. A lease uses the first one that fits its renewal interval."""
TICK_MS_MAX: Final = max(TICKS_MS)
TICKS_PER_INTERVAL_MIN: Final = 8
"""A renewal is early by less than a tick. Routers charge it in full if it is early by a quarter of the interval."""
EXTRA_RENEWALS_MAX: Final = 0.03
"""The fraction by which a tick may raise the number of a lease's renewals, which tenants pay for."""
DELAY_DIVISOR: Final = 32
"""A keepalive is delayed by at most the renewal interval divided by this number, or by one bucket of the wheel."""
EARLY_TIMER_MS: Final = 1
"""The time by which an event loop's timer may fire early. The next renewal must still reach its tick."""
_GOLDEN_RATIO: Final = 0.618
"""The golden ratio's fractional part. Its multiples spread consecutive integers evenly between 0 and 1."""
_PHASE_MASK: Final = 0xFFFF
"""The mask for the low bits of a client number, which are enough to tell concurrent clients apart.

Including higher bits would only cost floating-point precision.
"""


def last_tick_ms(renewed_ms: float, interval_ms: float, offset_ms: float) -> float:
    """Return the last tick within ``interval_ms`` of the renewal that was sent at ``renewed_ms``."""
    return _round_down(renewed_ms + interval_ms, interval_ms - EARLY_TIMER_MS, offset_ms)


def _round_down(due_ms: float, interval_ms: float, offset_ms: float) -> float:
    """Round ``due_ms`` down to the first tick length that fits ``interval_ms``, if there is one.

    Once a lease is on its tick, each interval is shortened only by what remains after a whole number of ticks.
    """
    for tick_ms in TICKS_MS:
        ticks, rest_ms = divmod(interval_ms, tick_ms)
        if ticks >= TICKS_PER_INTERVAL_MIN and rest_ms <= EXTRA_RENEWALS_MAX * ticks * tick_ms:
            return due_ms - (due_ms + offset_ms) % tick_ms
    return due_ms


def keepalive_ms(renewed_ms: float, interval_ms: float, client: int, offset_ms: int) -> float:
    """Return when a client sends the next keepalive for a lease whose last one was sent at ``renewed_ms``.

    The interval is first rounded up to a step, so that a client's long leases share batches. The phase of a step that
    is longer than a tick depends on the client number, so that clients use different ticks.
    """
    # With powers of two, every step of a long lease is also a step of shorter leases.
    step_ms = 1 << (max(int(interval_ms / DELAY_DIVISOR), BUCKET_MS).bit_length() - 1)
    phase_ms = int((client & _PHASE_MASK) * _GOLDEN_RATIO % 1 * step_ms) // TICK_MS * TICK_MS
    due_ms = int(renewed_ms + interval_ms)
    latest_ms = due_ms + step_ms - (due_ms + offset_ms - phase_ms) % step_ms
    return _round_down(float(latest_ms), (interval_ms // step_ms + 1) * step_ms, offset_ms)
