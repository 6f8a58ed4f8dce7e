"""The distances between the machines of a run."""

from __future__ import annotations

import re
from dataclasses import dataclass

ZONES = ("a", "b", "c")


def zone_of(host: str) -> int:
    """Return the index of a host's zone. Hosts take the zones in turn, so node1, router1 and client4 share one."""
    number = re.search(r"\d+$", host)
    return (int(number[0]) - 1) % len(ZONES) if number else 0


@dataclass(frozen=True, slots=True)
class Geography:
    between_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """The round trips between the zones a and b, a and c, and b and c."""
    within_s: float = 0.0
    """The round trip between two machines of one zone."""
    bits_per_s: int = 0
    """The bandwidth from a machine to one in another zone, which their connections share, or 0 for no limit."""
    has_tls: bool = False
    """Whether opening a connection takes a second round trip."""

    def round_trip_s(self, source: str, target: str) -> float:
        if source == target:
            return 0.0
        one, other = zone_of(source), zone_of(target)
        return self.within_s if one == other else self.between_s[one + other - 1]

    def byte_s(self, source: str, target: str) -> float:
        """Return the time for which one byte occupies the link."""
        return 8 / self.bits_per_s if self.bits_per_s and zone_of(source) != zone_of(target) else 0.0


NEAR = Geography()
FAR = Geography((0.2, 0.2, 0.2), bits_per_s=20_000_000, has_tls=True)
