"""``python -m tests.system.released.record_names VERSION``: list the public modules, classes and functions.

Run this once for each release, on the commit that is published.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

from .checkout import ROOT

PACKAGES = ("clientsdk/holdfast", "router/holdfast_router", "shard/holdfast_shard")


def file_of(version: str) -> Path:
    """Return the file that has a line for each module of a release, with the classes and functions that it defined."""
    return Path(__file__).with_name(f"names_{version.replace('.', '_')}.txt")


def lines() -> Iterator[str]:
    for package in (ROOT / each for each in PACKAGES):
        for file in package.rglob("*.py"):
            module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
            if "._" not in module:
                body = ast.parse(file.read_text()).body
                defined = (
                    each for each in body if isinstance(each, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
                )
                names = sorted({each.name for each in defined if not each.name.startswith("_")})
                yield f"{module}: {' '.join(names)}" if names else module


if __name__ == "__main__":
    file_of(sys.argv[1]).write_text("".join(f"{line}\n" for line in sorted(lines())))
