"""A likely mistake during a deployment gets a message that names its cause, and the message's advice works."""

import asyncio
import json
import socket

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster.certificates import make_certificates
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.integration.cluster.test_init import Hosts
from tests.system.integration.running import holdfast as command

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("mistakes"), tls=True)
    try:
        hosts.start(0)
        hosts.found("prod.json", "--nodes", hosts.addresses[0], "--replicas", "1")
        hosts.start_router()
        yield hosts
    finally:
        hosts.kill(*hosts.running)


@pytest.fixture
def keys(hosts):
    return json.loads((hosts.folder / "prod.json").read_text())


def test_repeated_init_warns_only_of_given_options_that_differ(hosts, keys):
    same = hosts.init("prod.json", "--groups", "2")
    assert (same.returncode, "warning" in same.stderr) == (0, False), same.stderr
    other = hosts.init("prod.json", "--groups", "3", "--replicas", "3", "--nodes", hosts.addresses[1])
    assert (other.returncode, other.stdout) == (0, same.stdout)
    assert "plan one group" not in other.stderr
    groups, replicas, nodes = [line for line in other.stderr.splitlines() if "is ignored" in line]
    assert "founded with --groups 2" in groups
    assert replicas.endswith("holdfast cluster set --replicas 3")
    assert f"founded on {hosts.addresses[0]}" in nodes
    advised = hosts.run(keys, *groups.partition("run: holdfast")[2].split(), "--yes")
    assert advised.returncode == 0, advised.stderr


def test_init_explains_another_ca_and_a_silent_port(hosts, tmp_path):
    other_ca, *_ = make_certificates(tmp_path, "prod", [])
    with socket.create_server(("127.0.0.1", 0)) as silent:
        nodes = f"{hosts.addresses[0]},127.0.0.1:{silent.getsockname()[1]}"
        done = hosts.init("new.json", "--nodes", nodes, "--replicas", "1", "--tls-ca", str(other_ca), "--timeout", "1s")
    assert done.returncode == 75
    assert "from one run of 'holdfast certs'" in done.stderr
    assert "firewall" in done.stderr


def test_router_with_a_wrong_token_advises_one_that_does_not_expire(hosts, tmp_path):
    (tmp_path / "token").write_text("0123456789abcdef" * 2)
    options = ["--join", hosts.addresses[0], "--join-token-file", str(tmp_path / "token"), "--listen", "127.0.0.1:0"]
    done = command("router", "--config", hosts.config, *options, "--trusted-proxies", "0.0.0.0/0")
    assert (done.returncode, "--ttl never" in done.stderr) == (2, True), done.stderr
    assert "every client can claim any address" in done.stderr


async def test_stopped_routers_do_not_hide_a_certificate_error_from_any_client(hosts, keys, deployment, tmp_path):
    routers, path = [hosts.router, *free_addresses(2)], tmp_path / "agent.sock"
    url = f"holdfasts://{','.join(routers)}"
    deployment.start("agent", "agent", "--url", url, "--listen", str(path))
    wait_until(path.exists, "the agent", 60)

    async def connect_blocking(*arguments, **options):
        return await asyncio.to_thread(holdfast.sync.connect, *arguments, **options)

    async def check(connect, url):
        with pytest.raises(holdfast.Unavailable, match="certificate") as caught:
            await connect(url, keys["api_key"], timeout=5)
        assert all(router in str(caught.value) for router in routers), caught.value

    await asyncio.gather(
        *(check(connect, url) for connect in (holdfast.connect, connect_blocking, holdfast.admin.connect)),
        check(holdfast.admin.connect, f"holdfast+unix://{path}"),
    )
