"""Identifies a version of the sources, so that a long run resumes only with the code that it began with."""

from __future__ import annotations

from hashlib import blake2b
from pathlib import Path

ROOT = Path(__file__).parents[2]
PRODUCT = ("clientsdk", "shard", "router")


def digest_of(tests: str) -> str:
    """Return a digest of the Python files of the product and of the folder ``tests``."""
    digest = blake2b(digest_size=16)
    for file in sorted(file for folder in (*PRODUCT, tests) for file in (ROOT / folder).rglob("*.py")):
        digest.update(f"{file.relative_to(ROOT)}\0".encode() + file.read_bytes())
    return digest.hexdigest()
