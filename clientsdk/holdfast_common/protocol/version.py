"""The version of Holdfast."""

from __future__ import annotations

from typing import Final

VERSION: Final = "0.9.0"
"""The version of this source. The build copies it into the package's metadata, which is slow to read."""


def package_version() -> str:
    """Return the version of Holdfast."""
    return VERSION
