"""Agents beside the processes, routers and agents of other releases."""

from __future__ import annotations

import msgspec
import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.agent import AgentMsg, Listen
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.messages import GroupRole, Msg, Welcome
from tests.system.integration.running import HOLDFAST
from tests.system.released.checkout import LAST_RELEASE, ROOT, check_out, environment_of

from .conftest import RunningAgent
from .machine import A, B, Wire, held
from .program import Program


def test_process_that_does_not_hand_over_expired_locks_gets_only_renewed_ones(machine):
    wire = Wire(machine.agent.process("old", machine.upstream, end_is_seen=True))
    wire.ask(AgentMsg.LISTEN, Listen(hands_over=True, reconnects=True, throttling=True))
    with pytest.raises(holdfast.VersionMismatch, match="install the same release"):
        held(wire, renews=False)
    assert machine.world.counts()["held"] == 0
    held(wire, B)
    wire.ask(AgentMsg.LISTEN, Listen(hands_over_expired=True))
    held(wire, renews=False)


def test_process_learns_that_its_group_is_below_the_serving_level(machine):
    machine.peer.core.message(Msg.ROLES, 0, 0, encode([GroupRole(1, 9, 1, True, SERVING_LEVEL - 1)]))
    with pytest.raises(holdfast.VersionMismatch, match=f"need level {SERVING_LEVEL}"):
        held(machine.process(), A)


def test_sdk_refuses_an_agent_that_is_too_old(monkeypatch):
    def encode_as_in_0_4(message):
        return encode(msgspec.structs.astuple(message)[:10] if isinstance(message, Welcome) else message)

    monkeypatch.setattr("tests.agent.program.encode", encode_as_in_0_4)
    with pytest.raises(holdfast.VersionMismatch, match="the agent is too old"):
        Program().acquire()


@pytest.mark.suite("test-integration")
def test_agent_reloads_from_the_previous_release_and_back_without_a_loss(service, tmp_path):
    previous, installed = check_out(LAST_RELEASE, tmp_path / "previous"), tmp_path / "installed"
    installed.symlink_to(previous)
    path = environment_of(installed)["PYTHONPATH"]
    with (
        RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST, PYTHONPATH=path) as agent,
        holdfast.sync.connect(agent.url, agent.key, timeout=30) as client,
        client.lock("reload/across-releases", ttl=120) as lock,
    ):
        for release in (ROOT, previous):
            installed.unlink()
            installed.symlink_to(release)
            agent.reload()
            lock.renew()
            assert lock.held
            client.lock("reload/not-renewed", renew=False).acquire().release()
