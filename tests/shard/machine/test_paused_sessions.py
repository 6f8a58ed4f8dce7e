"""The lock machine and its model agree on a session that acquires a name twice while its tenant is paused."""

import itertools

import pytest

from holdfast_common.protocol.frames import Kind, Mode, Options
from tests.shard.machine.comparison import agree
from tests.shard.machine.steps import Do, Pause, Rise

OPTIONS = [
    *({"mode": int(mode)} for mode in Mode if mode != Mode.PERMITS),
    *({"mode": int(Mode.PERMITS), "permits": 1, "capacity": capacity} for capacity in (2, 3)),
]


def acquire(who, session, name, **options):
    return Do(Kind.ACQUIRE, who=who, name=name, lease=session, wait=60_000, options=Options(**options))


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("again", [{}, {"reentrant": True}, {"steal": True}], ids=str)
def test_machine_matches_reference_for_each_pair_of_modes(waits, again):
    for first, second, name in itertools.product(OPTIONS, OPTIONS, (0, 9)):
        rival = [acquire(1, 0, name)] if waits else []
        session = [Do(Kind.OPEN, who=2), acquire(2, 1, name, **first)]
        agree([Rise(8), *rival, *session, Pause((1,)), acquire(2, 1, name, **second, **again)], 64, short=False)
