"""Bugs in the release that waits for the next write to its group."""

from holdfast._transport.release_timer import ReleaseTimer
from holdfast.core.lock import Hold, LazyRelease

from .mutant import Mutant, Promise, Selection, Simulation, patch

_THREADS = Selection(("tests/sdk/test_lazy_release.py::test_lock_of_a_thread_is_freed_without_a_further_call",))
_CORE = Selection(("tests/sdk/core/test_lazy_release.py",))


def _keeps_relying(self: Hold, within_ms: float) -> None:
    LazyRelease(self, within_ms)


def _limits_one_attempt(self: Hold) -> None:
    attempt, until_ms = self._attempt, self._wait_until_ms
    left_ms = until_ms + (self.core.timeout_ms if self.wait_ms else 0) - self.core.clock()
    self.core.after(left_ms, lambda: self._too_late(until_ms) if attempt == self._attempt else None)


MUTANTS = (
    Mutant(
        "a holder that relies on a lock after its lazy release", Promise.ONE_HOLDER,
        patch(Hold, "release_lazily", _keeps_relying), (Simulation(), _CORE),
    ),
    Mutant(
        "an acquire that overtakes the lazy release of its name", Promise.FREE,
        patch(Hold, "_follows_lazy_release", lambda self, wait_ms: False), (_CORE,),
    ),
    Mutant(
        "an acquire whose timeout starts again after a lazy release", Promise.ANSWERED,
        patch(Hold, "limit", _limits_one_attempt), (_CORE,),
    ),
    Mutant(
        "a thread whose lazy release has no timer", Promise.NOTHING_LEFT,
        patch(ReleaseTimer, "update", lambda self: None), (_THREADS,),
    ),
)  # fmt: skip
