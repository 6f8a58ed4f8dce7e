"""``holdfast key recover`` against real nodes."""

import asyncio
import json
import os

import pytest

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast_cli.commands import recover as command
from holdfast_cli.program import run_program
from holdfast_common.protocol.limits import KEYS_PER_TENANT_MAX
from tests.support.ports import free_ports
from tests.system.integration.running import formation
from tests.system.integration.running import holdfast as run

ONE_NODE = Shape(1, 1, 1)


@pytest.fixture
def recover(capsys):
    """Return a function that runs the command, and returns its exit code and its output or error message."""

    def recover(path, *options):
        code = run_program(["key", "recover", "--formation", str(path), *map(str, options)])
        output = capsys.readouterr()
        return code, output.err if code else output.out

    return recover


def as_operator(cluster, key, *arguments):
    done = run(*arguments, "--json", environment={**os.environ, **cluster.environment, "HOLDFAST_OPERATOR_KEY": key})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def altered(cluster, directory, /, **fields):
    path = directory / "altered.json"
    path.write_text(json.dumps(formation(cluster) | fields))
    return path


def tls_options(directory, name):
    files = f"{name}.pem", f"{name}-key.pem", "authority.pem"
    return [f"--tls-{option}={directory / file}" for option, file in zip(("cert", "key", "ca"), files, strict=True)]


@pytest.mark.long
def test_recovered_key_administers_the_cluster_beside_the_old_one_and_is_audited(recover):
    with LocalCluster(shape=ONE_NODE) as cluster:
        code, output = recover(cluster.formation, "--json")
        made, old = json.loads(output), cluster.operator_key.split("_")[1]
        assert (code, list(made)) == (0, ["id", "operator_key"])
        keys = as_operator(cluster, made["operator_key"], "key", "list")
        assert [(key["id"], key["role"]) for key in keys] == [(old, "admin"), (made["id"], "admin")]
        (record,) = as_operator(cluster, cluster.operator_key, "audit", "--action", "key.recover")
        assert (record["target"], record["after"]["on_behalf_of"]) == (f"key {made['id']}", old)
        assert made["operator_key"] not in (cluster.directory / "node-1" / "audit.jsonl").read_text()


@pytest.mark.long
def test_recovered_key_replaces_the_first_one_if_the_operator_has_no_room():
    async def fill(cluster):
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            for _ in range(KEYS_PER_TENANT_MAX - 1):
                await admin.create_key("operator", role="read")

    with LocalCluster(shape=ONE_NODE) as cluster:
        asyncio.run(fill(cluster))
        done, old = run("key", "recover", "--formation", str(cluster.formation)), cluster.operator_key.split("_")[1]
        assert f"replaces key {old}" in done.stderr
        keys = [key["id"] for key in as_operator(cluster, done.stdout.strip(), "key", "list")]
        assert len(keys) == KEYS_PER_TENANT_MAX
        assert old not in keys


@pytest.mark.long
def test_recovery_with_tls_needs_a_server_certificate_a_majority_and_the_address_of_any_node(
    recover, tmp_path, monkeypatch
):
    with LocalCluster(tls=True) as cluster:
        tls, nodes = cluster.directory / "tls", formation(cluster)["nodes"]
        assert recover(cluster.formation)[0] == 69
        for name in ("client", "tenant"):
            assert recover(cluster.formation, *tls_options(tls, name))[0] in (69, 77)
        assert len(as_operator(cluster, cluster.operator_key, "key", "list")) == 1
        moved = [
            [node, f"127.0.0.1:{port}", identity]
            for (node, _, identity), port in zip(nodes, free_ports(3), strict=True)
        ]
        outdated, router = altered(cluster, tmp_path, nodes=moved), tls_options(tls, "router")
        code, message = recover(outdated, *router)
        assert code == 69
        assert "--join" in message
        for _, address, _ in nodes:
            assert recover(outdated, "--join", address, *router)[0] == 0
        cluster.kill(1)
        assert recover(cluster.formation, *router)[0] == 0
        assert len(as_operator(cluster, cluster.operator_key, "key", "list")) == 5
        cluster.kill(2)
        monkeypatch.setattr(command, "WAIT_S", 1.0)
        assert recover(cluster.formation, *router)[0] == 69


@pytest.mark.parametrize(("field", "reason"), [("secret", "secret is wrong"), ("cluster", "belongs to cluster")])
def test_formation_of_another_cluster_is_denied(recover, service, tmp_path, field, reason):
    code, message = recover(altered(service, tmp_path, **{field: "0" * 16}))
    assert code == 77
    assert reason in message


def test_secret_is_not_sent_to_another_machine_without_tls_or_plaintext(recover, service, monkeypatch):
    monkeypatch.setattr(command, "is_loopback", lambda host: False)
    code, message = recover(service.formation)
    assert code == 64
    assert "--plaintext" in message


@pytest.mark.parametrize(
    ("options", "code", "reason"),
    [
        ([], 78, "cannot read"),
        (["--join", ""], 64, "HOST:PORT"),
        (["--tls-cert", "a"], 64, "together"),
        (["--tls-cert=a", "--tls-key=b", "--tls-ca=c", "--plaintext"], 64, "combined"),
        (["--tls-cert=a", "--tls-key=b", "--tls-ca=c"], 78, "certificate"),
    ],
)
def test_unusable_options_are_rejected_with_the_reason(recover, tmp_path, options, code, reason):
    result = recover(tmp_path / "missing.json", *options)
    assert result[0] == code
    assert reason in result[1]
