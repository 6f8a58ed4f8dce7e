"""``holdfast lock --schedule`` neither reports a skip nor hides a used window when a fault hits its start."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

import holdfast.sync
from holdfast.testing import SyncSimulation
from holdfast.testing.world import SimulatedTransport
from holdfast_cli.exits import Exit
from holdfast_cli.job.foreground import FORWARDED_SIGNALS
from holdfast_cli.program import run_program
from tests.support.job_faults import JOBS, TTLS_S, at_each_step

pytestmark = pytest.mark.guarantee

RAN = 42


@pytest.fixture
def sim() -> Iterator[SyncSimulation]:
    handlers = {signum: signal.getsignal(signum) for signum in (*FORWARDED_SIGNALS, signal.SIGINT)}
    with SyncSimulation() as simulation, simulation.skipping(all_threads=True):
        yield simulation
    for signum, handler in handlers.items():
        signal.signal(signum, handler)


def is_due(name: str) -> bool:
    with holdfast.sync.connect() as client:
        return client.once(name, **JOBS["schedule"]).acquire(timeout=30)


def run_job(name: str, fault, *options: str) -> int:
    join = SimulatedTransport.join
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedTransport, "join", lambda self, world: (join(self, world), fault.attach(self)))
        # The command ends the fault, which would otherwise delay its release in real time.
        patch.setattr("holdfast_cli.commands.lock.raise_if_signalled", lambda _: fault.end())
        job = ["lock", name, "--schedule", "@daily", "--timezone", "UTC", *options]
        return run_program([*job, "--", "sh", "-c", f"exit {RAN}"])


@pytest.mark.parametrize(
    ("course", "wait", "fault"),
    [
        *((course, "0", fault) for course in ("prompt", "lost lease") for fault in ("rate", "quota", "lost response")),
        ("top-up", "8s", "rate"),
    ],
)
def test_command_that_meets_a_fault_at_any_step_runs_or_fails(sim, capfd, course, wait, fault):
    for name, each in at_each_step(fault, course, retry=False):
        code = run_job(name, each, "--ttl", f"{TTLS_S[course]}s", "--wait", wait)
        message, due = capfd.readouterr().err, is_due(name)
        assert code in (RAN, Exit.UNAVAILABLE, Exit.LOST), (each, message)
        assert not (code == RAN and due), each
        assert "skipped:" not in message
        assert code == RAN or due or "may have used up its window" in message, (each, message)
