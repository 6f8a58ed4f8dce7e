"""API keys that are replaced or revoked while processes use the agent."""

import asyncio
import os
import secrets
import socket

import pytest

import holdfast.admin
import holdfast.sync
from holdfast.errors import Unauthenticated
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import Reason, encode
from holdfast_common.protocol.limits import PROTOCOL_VERSION
from holdfast_common.protocol.messages import Msg, Role
from holdfast_common.protocol.stream import HEADER_BYTES, pack
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")


def administer(service, call):
    async def run():
        async with holdfast.admin.connect(service.url, service.api_key) as admin:
            return await call(admin)

    return asyncio.run(run())


def new_key(service):
    return administer(service, lambda admin: admin.create_key(name=secrets.token_hex(4))).api_key


def id_of(key):
    return key.split("_")[1]


def wait_until_acquires_use(key, client, other, name):
    def acquires_with_the_key():
        token, _ = client.acquire(name)
        [holder] = other.get(name).holders
        client.release(name, token)
        return holder.key == id_of(key)

    wait_until(acquires_with_the_key, "the agent uses the new key")


@pytest.fixture
def name():
    return secrets.token_hex(8)


@pytest.fixture
def other(service):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


@pytest.fixture
def key_file(service, tmp_path):
    file = tmp_path / "key"
    file.write_text(new_key(service))
    return file


@pytest.fixture
def agent(service, key_file):
    option = f"{os.getuid()}:{key_file}"
    with RunningAgent(service, key_file.with_name("agent.sock"), "--key-file", option, program=HOLDFAST) as running:
        yield running


def test_tunnel_uses_the_key_file_if_hello_has_no_key_field(agent):
    with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as responses:
        client.settimeout(10)
        client.connect(str(agent.path))
        client.sendall(pack(Msg.HELLO, 0, 0, encode([PROTOCOL_VERSION, Role.CLIENT])))
        kind = responses.read(HEADER_BYTES)[4]  # after the length
    assert kind == Msg.WELCOME


@pytest.mark.long
def test_process_keeps_its_locks_when_its_key_file_is_replaced(service, agent, key_file, other, name):
    before = agent.client("process", key="")
    released, broken = [(f"{name}/{number}", before.acquire(f"{name}/{number}")[0]) for number in (1, 2)]
    key_file.write_text(new_key(service))
    after = agent.client("process", key="")
    wait_until_acquires_use(key_file.read_text(), after, other, name)
    after.ask(AgentMsg.LISTEN)
    agent.reload()
    after.release(*released)
    assert other.try_lock(released[0]) is not None
    other.force_release(broken[0])
    lost = after.lost()
    assert (lost.name, lost.token, lost.reason) == (*broken, Reason.FORCED)


@pytest.mark.long
def test_open_connection_moves_to_the_new_key_in_its_file(service, agent, key_file, other, name):
    client, key = agent.client(key=""), new_key(service)
    key_file.write_text(key)
    wait_until_acquires_use(key, client, other, name)


def test_revoked_key_is_reported_as_unauthenticated(service, agent, key_file, name):
    client = agent.client(key="")
    administer(service, lambda admin: admin.revoke_key(id_of(key_file.read_text())))
    with pytest.raises(Unauthenticated):
        client.acquire(name)


@pytest.mark.long
@pytest.mark.parametrize("text", ["", "{wrong}"])
def test_process_can_release_on_a_new_connection_while_its_key_file_is_invalid(agent, key_file, other, name, text):
    token, _ = agent.client("process", key="").acquire(name)
    key_file.write_text(text.format(wrong=key_file.read_text()[:-4] + "AAAA"))
    agent.client("process", key="").release(name, token)
    assert other.try_lock(name) is not None
    with pytest.raises(holdfast.HoldfastError):
        agent.client("another process", key="").acquire(name)


@pytest.mark.long
def test_lock_acquired_with_an_older_api_key_can_be_released_after_the_newer_key_is_revoked(
    service, agent, key_file, other, name
):
    first, key = agent.client("process", key=""), new_key(service)
    token, _ = first.acquire(name)
    key_file.write_text(key)

    def acquires_with_the_new_key():
        probe, _ = first.acquire(f"{name}/probe")
        [holder] = other.get(f"{name}/probe").holders
        first.release(f"{name}/probe", probe)
        return holder.key == id_of(key)

    wait_until(acquires_with_the_new_key, "the agent uses the new key")
    administer(service, lambda admin: admin.revoke_key(id_of(key)))
    with pytest.raises(Unauthenticated):
        first.acquire(f"{name}/refused")
    second = agent.client("process", key="")
    with pytest.raises(Unauthenticated):
        second.acquire(f"{name}/refused")
    second.release(name, token)
    assert other.try_lock(name) is not None


@pytest.mark.long
def test_expired_key_is_reported_as_expired(service, agent, key_file, name):
    client = agent.client(key="")
    administer(service, lambda admin: admin.rotate_key(key_file.read_text(), overlap=0.001))
    with pytest.raises(Unauthenticated, match="expired"):
        client.acquire(name)
