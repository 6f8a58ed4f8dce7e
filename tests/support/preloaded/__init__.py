"""Holdfast's servers and commands, started by tests without the second that importing them takes.

:class:`Popen` takes the place of ``subprocess.Popen`` in tests. A command line of Holdfast's own is not run by a new
interpreter but by a copy of :mod:`tests.support.preloaded.program`, which has imported everything. What comes of it is
a process like any other: a child of the test with its own number, the same words in ``/proc``, environment, directory,
streams and exit code. Everything else starts as ever; so does what says by its environment that it needs an interpreter
of its own (``PYTHONPATH``, ``HOLDFAST_PURE_PYTHON``, …).
"""

from __future__ import annotations

from .popen import Popen

__all__ = ["Popen"]
