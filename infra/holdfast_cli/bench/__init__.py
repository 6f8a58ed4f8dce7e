"""The load generator behind ``holdfast bench`` and the benchmarks in ``loadtests/``."""

from __future__ import annotations

from .harness import measure
from .report import Report
from .spawning import BenchFailed
from .spec import Mode, Spec

__all__ = ["BenchFailed", "Mode", "Report", "Spec", "measure"]
