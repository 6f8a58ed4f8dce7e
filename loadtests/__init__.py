"""Load tests and benchmarks. loadtests/README.md lists the commands."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

OLD_COMMANDS: Final = {
    "loadtests.extent": "loadtests.scale",
    "loadtests.http_cost": "loadtests.interfaces",
    "loadtests.compare.http_cost": "loadtests.interfaces",
    "loadtests.compare.resp_cost": "loadtests.interfaces",
}
"""The names for ``python -m`` in earlier releases, mapped to the current names."""


class _OldCommands(MetaPathFinder, InspectLoader):
    """An import hook that makes ``python -m OLD`` run the current module."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in OLD_COMMANDS else None

    def get_source(self, fullname: str) -> str:
        return f"import runpy; runpy.run_module({OLD_COMMANDS[fullname]!r}, run_name=__name__, alter_sys=True)"


# The hook comes first, because a stale __pycache__ folder would make an old name a namespace package.
sys.meta_path.insert(0, _OldCommands())
