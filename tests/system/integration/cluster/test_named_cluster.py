"""A router and the commands of a cluster that has only a name, one set of certificates and a token."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from holdfast import Unavailable
from holdfast.cluster import fetch_status
from holdfast_common.protocol.security.join_tokens import parse_join_token
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.integration.running import HOLDFAST, Deployment, holdfast

SETTINGS = """
cluster = "prod"
join = "{}"
join-token-file = "tls/token"
tls-ca = "tls/authority.pem"
[node]
data = "data"
tls-cert = "tls/node.pem"
tls-key = "tls/node-key.pem"
[router]
listen = "{}"
http = "{}"
grpc = ""
tls-cert = "tls/router.pem"
tls-key = "tls/router-key.pem"
"""


class Host(Deployment):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root, self.config = root, ("--config", str(root / "holdfast.toml"))
        node, self.sdk, self.http = free_addresses(3)
        (root / "holdfast.toml").write_text(SETTINGS.format(node, self.sdk, self.http))
        assert certs(root, "prod").returncode == 0
        self.trust = ssl.create_default_context(cafile=root / "tls/authority.pem")

    def start(self, *command: str) -> None:
        with (self.root / f"{command[0]}.log").open("w") as log:
            process = subprocess.Popen([HOLDFAST, *command, *self.config], stdout=subprocess.PIPE, stderr=log)
        self.servers[command[0]] = process

    def kill(self, name: str) -> None:
        with self.servers.pop(name) as process:
            process.kill()

    def init(self, record: str) -> dict[str, str]:
        done = holdfast("init", *self.config, "--replicas", "1", "--out", str(self.root / record))
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def get(self, path: str) -> tuple[int, str]:
        try:
            response = httpx.get(f"https://{self.http}{path}", verify=self.trust, trust_env=False)
        except httpx.TransportError:
            return 0, ""
        return response.status_code, response.text

    def operate(self, key: str, *command: str) -> str:
        variables = {"URL": f"holdfasts://{self.sdk}", "CA": str(self.root / "tls/authority.pem"), "OPERATOR_KEY": key}
        done = holdfast(*command, environment=os.environ | {f"HOLDFAST_{name}": variables[name] for name in variables})
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()


def certs(root: Path, cluster: str) -> subprocess.CompletedProcess[str]:
    return holdfast("certs", "--cluster", cluster, "--out", str(root / "tls"))


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    for name in list(host.servers):
        host.kill(name)


def test_renewal_keeps_the_token_and_refuses_another_name(host: Host) -> None:
    token, certificate = host.root / "tls/token", host.root / "tls/node.pem"
    before = token.read_text(), certificate.read_text()
    refused = certs(host.root, "prd")
    assert (refused.returncode, "has the files of cluster prod" in refused.stderr) == (78, True)
    assert certs(host.root, "prod").returncode == 0
    assert (token.read_text(), token.stat().st_mode & 0o777) == (before[0], 0o600)
    assert certificate.read_text() != before[1]


@pytest.mark.guarantee
@pytest.mark.long
def test_router_waits_for_init_and_is_admitted_only_with_its_certificate_and_a_valid_token(host: Host) -> None:
    host.start("router")
    host.start("node", "run")
    wait_until(lambda: "waiting for 'holdfast init'" in host.get("/readyz")[1], "the router's reason", interval_s=0.1)
    assert [host.get(path)[0] for path in ("/healthz", "/readyz", "/v1/locks")] == [200, 503, 503]
    with pytest.raises(Unavailable, match="may be waiting for 'holdfast init'"):
        fetch_status(f"holdfasts://{host.sdk}", "hf_none", tls=host.trust)
    host.init("prod.json")
    wait_until(lambda: host.get("/readyz?whole=1")[0] == 200, "the router", interval_s=0.1)

    key = holdfast("key", "recover", *host.config).stdout.strip()
    assert parse_join_token(host.operate(key, "node", "token")).cluster == "prod"

    another = ("router", *host.config, "--listen", "127.0.0.1:0", "--http", "")
    monitoring = [f"--tls-peer-{kind}={host.root}/tls/client{end}.pem" for kind, end in (("cert", ""), ("key", "-key"))]
    refused = holdfast(*another, *monitoring)
    assert (refused.returncode, "is not valid for a router of cluster prod" in refused.stderr) == (2, True)

    host.operate(key, "node", "token", "--revoke", parse_join_token((host.root / "tls/token").read_text()).id)
    refused = holdfast(*another)
    assert (refused.returncode, "revoked" in refused.stderr.splitlines()[-1]) == (2, True)
    assert host.get("/readyz")[0] == 200


@pytest.mark.long
def test_router_follows_a_new_cluster_of_the_same_name_only_after_a_restart(host: Host) -> None:
    host.start("router")
    host.start("node", "run")
    host.init("first.json")
    wait_until(lambda: host.get("/readyz")[0] == 200, "the router", interval_s=0.1)
    host.kill("node")
    (host.root / "data").rename(host.root / "lost")
    host.start("node", "run")
    host.init("second.json")
    wait_until(
        lambda: "after a restore, restart it" in (host.root / "router.log").read_text(), "advice", interval_s=0.1
    )
    assert host.get("/readyz?whole=1")[0] == 503
    host.kill("router")
    host.start("router")
    wait_until(lambda: host.get("/readyz?whole=1")[0] == 200, "the new router", interval_s=0.1)
