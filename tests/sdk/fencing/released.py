"""Loads the fencing helpers of release 0.4.0, to run them beside the current ones on one store."""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path
from types import ModuleType
from unittest import mock

from holdfast_common.protocol import names
from tests.system.released.checkout import check_out

RELEASE_0_4 = "b232105"


def released_helper(name: str, directory: Path) -> ModuleType:
    """Import one module of ``holdfast.fencing`` as it was released. It raises today's errors."""
    path = check_out(RELEASE_0_4, directory) / "clientsdk" / "holdfast" / "fencing" / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"released_{name}", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    with mock.patch.dict(sys.modules, {"holdfast.protocol.names": names}):  # the path that it had in that release
        spec.loader.exec_module(module)
    return module
