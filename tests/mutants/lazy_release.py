"""Bugs in the release that waits for the next write to its group."""

from holdfast.core.grant import LazyRelease
from holdfast.core.lock import Hold

from .mutant import Mutant, Promise, Selection, Simulation, patch

_CORE = Selection(("tests/sdk/core/test_lazy_release.py",))


def _keeps_relying(self: Hold, within_ms: float) -> None:
    LazyRelease(self, within_ms)


MUTANTS = (
    Mutant(
        "a holder that relies on a lock after its lazy release", Promise.ONE_HOLDER,
        patch(Hold, "release_lazily", _keeps_relying), (Simulation(), _CORE),
    ),
)  # fmt: skip
