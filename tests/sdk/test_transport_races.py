"""The queues, timers and counters of a transport lose nothing when threads use them at the same time."""

from __future__ import annotations

import queue
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from holdfast._transport.threads import CallbackThread
from holdfast.core.agent.client import AgentCore
from holdfast.otel import Reporter
from tests.sdk.observed import Observed
from tests.sdk.ownership.callers import Interleaving


def at_each_place(scenario, module, event="opcode"):
    """Repeat ``scenario(interleave)``. ``interleave(first, second)`` calls ``second`` ever later within ``first``."""
    interleavings = []

    def interleave(first, second):
        with Interleaving(second, len(interleavings), modules=module, event=event) as interleaving:
            first()
        interleavings.append(interleaving)
        if not interleaving.has_acted:
            second()

    while not interleavings or interleavings[-1].has_acted:
        scenario(interleave)
    assert len(interleavings) > 1


def agent_core():
    return AgentCore(Mock(), b"", 1000, clock=lambda: 0.0, wall=lambda: 0.0)


@pytest.mark.parametrize("other", [lambda core: core.after(9000, print), AgentCore.advance], ids=["after", "advance"])
def test_agent_timer_wakes_for_the_earliest_of_concurrent_requests(other):
    def scenario(interleave):
        core = agent_core()
        core.after(20_000, print)
        interleave(partial(other, core), partial(core.after, 100, print))
        assert core.wake_ms == 100

    at_each_place(scenario, AgentCore.__module__)


def test_concurrent_watchers_of_losses_open_one_connection_to_the_agent():
    class Pending:
        def __await__(self):
            yield

    def scenario(interleave):
        core, steps = agent_core(), []

        def spawn(step):
            steps.append(step().__await__())
            next(steps[-1], None)

        core.transport.spawn, core.transport.exclusively.return_value = spawn, Pending()
        interleave(core.watch_losses, core.watch_losses)
        assert core.transport.exclusively.call_count == 1

    at_each_place(scenario, AgentCore.__module__)


def test_callbacks_that_are_submitted_concurrently_run_in_one_thread():
    def scenario(interleave):
        callbacks, submitted, threads = CallbackThread("test"), threading.Event(), queue.SimpleQueue()
        submit = partial(callbacks.submit, lambda: submitted.wait(30) and threads.put(threading.current_thread()))
        interleave(submit, submit)
        submitted.set()
        assert threads.get(timeout=30) is threads.get(timeout=30)

    at_each_place(scenario, CallbackThread.__module__, "line")


def test_callbacks_run_after_the_start_of_their_thread_was_interrupted(monkeypatch):
    callbacks, has_run = CallbackThread("test"), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(threading, "Thread", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            callbacks.submit(Mock())
    callbacks.submit(has_run.set)
    assert has_run.wait(30)


def test_callbacks_run_after_an_earlier_one_has_raised(monkeypatch):
    callbacks, has_run, errors = CallbackThread("test"), threading.Event(), queue.SimpleQueue()
    monkeypatch.setattr(threading, "excepthook", errors.put)
    callbacks.submit(Mock(side_effect=ValueError))
    callbacks.submit(has_run.set)
    assert errors.get(timeout=30).exc_type is ValueError
    assert has_run.wait(30)


def test_clients_that_are_created_concurrently_are_both_counted():
    def scenario(interleave):
        seen = Observed()

        def count():
            Reporter(seen.telemetry, Mock(), Mock(), defers=False).retried("refused", 1)

        interleave(count, count)
        assert seen.totals("retries") == {"refused": 2}

    at_each_place(scenario, Reporter.__module__, "call")
