"""What there is, by the names that are used on command lines. Needs no Locust."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

SCENARIOS: Final[dict[str, tuple[str, ...]]] = {
    "uncontended": ("Uncontended",),
    "hot": ("HotLocks",),
    "zipf": ("ZipfNames",),
    "semaphores": ("Semaphores",),
    "sessions": ("Sessions",),
    "jobs": ("JobScheduler",),
    "noisy": ("Quiet", "Flood"),
    "keepalive": ("Keepalive",),
    "inspection": ("Inspection",),
}
"""By their names: the classes of ``scenarios``."""
INTERFACES: Final = ("sdk", "grpc", "http")
SHAPES: Final = ("steps", "spike", "soak")


def user_class(interface: str, scenario: str) -> str:
    """As it is called in Locust: ``SdkHotLocks``."""
    return interface.title() + scenario


def user_classes(interfaces: Iterable[str], scenarios: Iterable[str]) -> list[str]:
    """``scenarios``: names of ``SCENARIOS``."""
    return [
        user_class(interface, each)
        for interface in interfaces
        for scenario in scenarios
        for each in SCENARIOS[scenario]
    ]
