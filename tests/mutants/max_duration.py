"""Bugs in the limit on how long a lock is held."""

from holdfast.core.agent.hold import AgentHold
from holdfast.core.base_hold import HELD
from holdfast.core.duration import DurationLimit
from holdfast.core.lock import Hold

from .mutant import Mutant, Promise, Selection, Simulation, patch

_KIT = Selection(("tests/sdk/kit/test_max_duration.py",))
_SEEDS = Simulation("locks")


def _lease_deadline(self: Hold) -> float:
    return self.lease.until_ms if self.state is HELD and self.lease and not self.core.closed else 0.0


MUTANTS = (
    Mutant(
        "a deadline that ignores max_duration", Promise.ONE_HOLDER,
        patch(Hold, "until_ms", property(_lease_deadline)), (_SEEDS, _KIT),
    ),
    Mutant(
        "an agent's deadline that ignores max_duration", Promise.ONE_HOLDER,
        patch(AgentHold, "_limited_deadline_ms", property(lambda self: self.deadline_ms)),
        (_SEEDS, Selection(("tests/agent/test_tasks.py",))),
    ),
    Mutant(
        "a holder that is not notified at its max_duration", Promise.TOLD,
        patch(DurationLimit, "end", lambda self, hold: None), (_SEEDS, _KIT),
    ),
)  # fmt: skip
