"""The module names under which errors and their attributes appear in tracebacks, pickles and Celery results."""

import sys

from holdfast_common.protocol import errors, frames, process_info


def publish(*values: object) -> None:
    """Give each class from the private package ``holdfast_common`` the public module name ``holdfast``."""
    for value in values:
        if isinstance(value, type) and value.__module__.startswith("holdfast_common."):
            value.__module__ = "holdfast"


# Errors that 0.11.0 has stored or queued name these paths. Celery looks them up in sys.modules and imports nothing.
sys.modules["holdfast.protocol"] = errors  # Pickle imports the parent first. A real package would load modules twice.
for _module in (errors, frames, process_info):
    sys.modules[_module.__name__.replace("holdfast_common", "holdfast")] = _module
