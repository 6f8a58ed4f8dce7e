"""The version of Holdfast, and how clients report it in ``Hello.agent``."""

from __future__ import annotations

from typing import Final

VERSION: Final = "0.13.0"
"""The version of this source. The build copies it into the package's metadata, which is slow to read."""
VERSION_CHARS_MAX: Final = 32
"""The most of a client's version that is shown."""

SDK: Final = "holdfast-python"
AGENT: Final = "holdfast-agent"
ADMIN: Final = "admin"


def package_version() -> str:
    """Return the version of Holdfast."""
    return VERSION


def join_software(name: str, version: str = VERSION) -> str:
    """Return the ``Hello.agent`` of a client."""
    return f"{name}/{version}"


def split_software(agent: str) -> tuple[str, str]:
    """Split a ``Hello.agent`` into the name and the version to show. The version of a third party's client is empty."""
    name, _, version = agent.partition("/")
    if name not in (SDK, AGENT, ADMIN):
        return agent, ""
    return name, version[:VERSION_CHARS_MAX]
