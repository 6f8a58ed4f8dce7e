"""Start Holdfast's servers and commands in tests without paying a second of import time for each.

:class:`Popen` replaces ``subprocess.Popen`` in tests. It runs a Holdfast command line in a fork of
:mod:`tests.support.preloaded.program`, which has already imported everything, instead of in a new interpreter. The
result behaves like any other process: it is a child of the test and has its own pid, and the expected command line in
``/proc``, environment, working directory, streams and exit code. Other programs start normally, and so does a command
whose environment requires a new interpreter (``PYTHONPATH``, ``HOLDFAST_PURE_PYTHON``, …).
"""

from __future__ import annotations

from .popen import Popen

__all__ = ["Popen"]
