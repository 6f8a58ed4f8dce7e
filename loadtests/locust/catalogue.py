"""The command-line names of scenarios, interfaces and load shapes. This module does not need Locust."""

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
    "bulk": ("Bulk",),
    "fleet": ("Fleet", "FleetAboveQuota"),
}
"""The classes in ``scenarios`` that make up each named scenario."""
INTERFACES: Final = ("sdk", "grpc", "http")
SHAPES: Final = ("steps", "spike", "soak")
NOISY_TENANT: Final = 1
"""The index of the tenant that floods the service."""
VIOLATION: Final = "promise"
"""The operation name under which a violation is counted."""


def user_class(interface: str, scenario: str) -> str:
    """Return the name of a Locust user class, such as ``SdkHotLocks``."""
    return interface.title() + scenario


def user_classes(interfaces: Iterable[str], scenarios: Iterable[str]) -> list[str]:
    """Return the names of the user classes for every combination of the interfaces and scenario names."""
    return [
        user_class(interface, each)
        for interface in interfaces
        for scenario in scenarios
        for each in SCENARIOS[scenario]
    ]
