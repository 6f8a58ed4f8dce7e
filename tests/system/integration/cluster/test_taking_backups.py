"""``holdfast backup`` with real servers."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
import subprocess
from pathlib import Path

import pytest

import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast.fencing import TokenTooOld
from holdfast_cli.commands.backup import verify_backup
from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.backup import OpenSnapshot, ReadSnapshot, decode_node_response
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Msg
from tests.shard.node.processes import Caller, until_leads
from tests.support.restoring import RestoredCluster
from tests.system.integration import running


def back_up(path: Path, *options: str, **settings: str) -> dict[str, object]:
    done = running.holdfast("backup", str(path), "--json", *options, environment={**os.environ, **settings})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_each_backup_has_mark_that_was_confirmed_just_before(
    service: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_cli.program.prepare_output", lambda: None)
    for variable, value in service.environment.items():
        monkeypatch.setenv(variable, value)
    with holdfast.sync.connect(service.url, service.api_key) as client:
        for name in ("before-first-backup", "before-second-backup"):
            client.gate(name, 5, keep=60)
            assert run_program(["backup", str(tmp_path / "file")]) == 0
            assert name.encode() in (tmp_path / "file").read_bytes()


def test_dash_writes_only_the_backup_to_standard_output(settings: dict[str, str], tmp_path: Path) -> None:
    environment = {**settings, "TMPDIR": str(tmp_path)}
    done = subprocess.run(
        [running.HOLDFAST, "backup", "-", "--json"], cwd=tmp_path, env=environment, capture_output=True, check=True
    )
    assert b'"file": "-"' in done.stderr
    assert not list(tmp_path.iterdir())
    (tmp_path / "file").write_bytes(done.stdout)
    assert verify_backup(tmp_path / "file").groups == 2


@pytest.mark.long
async def test_backup_with_two_pools_is_restored_and_gets_a_third(tmp_path: Path) -> None:
    names = [f"gate/{number}" for number in range(20)]
    with LocalCluster(tmp_path / "data", shape=Shape(1, 2, 1)) as cluster:
        async with cluster.admin() as admin:
            await admin.create_pool("east", groups=2)
            await admin.wait_until_settled()
            gates = {cluster.api_key: 5, (await admin.create_tenant("shop", pool="east")).api_key: 7}
        for key, value in gates.items():
            async with holdfast.connect(cluster.url, key) as client:
                await asyncio.gather(*(client.gate(name, value) for name in names))
        online = back_up(tmp_path / "file", **cluster.environment)
        operator_key = cluster.operator_key
    for found in (online, back_up(tmp_path / "offline", "--data", str(tmp_path / "data" / "node-1"))):
        assert (found["groups"], found["marks"], found["slots_missing"]) == (4, 40, 0)
    with RestoredCluster(tmp_path / "file", tmp_path / "new", operator_key=operator_key, closed_for="1s") as new:
        async with new.admin() as admin:
            await admin.create_pool("west", groups=1)
            await admin.wait_until_settled()
            gates[(await admin.create_tenant("later", pool="west")).api_key] = None
        for key, value in gates.items():
            async with holdfast.connect(new.url, key) as client, client.lock("a") as lock:
                assert lock.token > new.result["token_floor"]
                marks = [mark.value for name in names for mark in (await client.get(name)).marks]
                assert marks == ([value] * len(names) if value else [])


@pytest.mark.long
def test_backup_has_every_confirmed_mark_online_after_failover_and_from_one_directory(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", shape=Shape(3, 2, 3)) as cluster:
        with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
            for at in range(300):
                client.gate(f"{at}-{'x' * 490}", 5)
            found = back_up(tmp_path / "file", **cluster.environment)
            assert (found["marks"], found["groups"], found["tenants"], found["slots_missing"]) == (300, 2, 1, 0)
            client.gate("later", 5)
        cluster.kill(1)
        assert back_up(tmp_path / "file", **cluster.environment)["marks"] == 301
        audit = running.holdfast("audit", "--json", environment={**os.environ, **cluster.environment})
        assert [record["action"] for record in json.loads(audit.stdout)].count("cluster.backup") == 4
        for node in (2, 3):
            cluster.kill(node)
    assert running.formation(cluster)["secret"].encode() not in (tmp_path / "file").read_bytes()
    assert back_up(tmp_path / "offline", "--data", str(tmp_path / "data" / "node-2"))["marks"] == 301


@pytest.mark.long
@pytest.mark.timeout(120)
async def test_cluster_whose_only_node_has_joined_over_tls_is_backed_up_and_restored(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", shape=Shape(1, 2, 1), tls=True) as cluster:
        trust, api_key = ssl.create_default_context(cafile=cluster.authority), cluster.api_key
        async with holdfast.connect(cluster.url, api_key, tls=trust) as client, cluster.admin() as admin:
            for at in range(20):
                await client.gate(f"gate-{at}", 5)
            cluster.add_node((await admin.create_join_token()).token)
            await admin.remove_node(1)
            assert (await admin.wait_until_settled(timeout=60)).settled
        assert back_up(tmp_path / "online", **cluster.environment)["marks"] == 20
    (joined,) = (tmp_path / "data").glob("joined-*")
    assert back_up(tmp_path / "offline", "--data", str(joined))["marks"] == 20
    with RestoredCluster(tmp_path / "offline", tmp_path / "new", operator_key=cluster.operator_key) as new:
        async with holdfast.connect(new.url, api_key) as client:
            with pytest.raises(TokenTooOld):
                await client.gate("gate-7", 4)


@pytest.mark.long
@pytest.mark.timeout(180)
async def test_backups_during_and_after_a_change_of_groups_have_every_mark(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", shape=Shape(1, 1, 1)) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key) as client, cluster.admin() as admin:
            await asyncio.gather(*(client.gate(f"gate-{at}", 5) for at in range(200)))
            await admin.set_cluster(groups=3)
            during = await asyncio.to_thread(back_up, tmp_path / "during", **cluster.environment)
            assert (await admin.wait_until_settled(timeout=120)).settled, "the hold on moves has lapsed"
        after = back_up(tmp_path / "after", **cluster.environment)
    offline = back_up(tmp_path / "offline", "--data", str(tmp_path / "data" / "node-1"))
    assert [(each["marks"], each["slots_missing"]) for each in (during, after, offline)] == [(200, 0)] * 3
    assert after["groups"] == offline["groups"] == 3


@pytest.mark.long
async def test_only_operator_key_with_role_admin_takes_backup(service: LocalCluster, tmp_path: Path) -> None:
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        reader = await admin.create_key("operator", role="read")
        for key in (service.api_key, reader.api_key):
            settings = {**os.environ, **service.environment, "HOLDFAST_OPERATOR_KEY": key}
            assert running.holdfast("backup", str(tmp_path / "file"), environment=settings).returncode == 77
        await admin.revoke_key(reader.key.id)
    assert os.listdir(tmp_path) == []


@pytest.mark.long
async def test_leader_without_majority_serves_no_snapshot(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", shape=Shape(3, 1, 3)) as cluster:
        formation = running.formation(cluster)
        back_up(tmp_path / "file", **cluster.environment)  # The leader now has a snapshot, which it must not reuse.
        leader = await until_leads(formation, [address for _, address, _ in formation["nodes"]])

        async def request(body):
            leader.connection.send(Msg.BACKUP, 0, 1, encode(body))
            while (message := await leader.next())[0] != Msg.BACKUP:
                pass
            return decode_node_response(message[3])

        try:
            node = (await leader.ask(Msg.STATUS, 0, b""))["node"]
            for other in {1, 2, 3} - {node}:
                cluster.kill(other)
            response = opened = await request(OpenSnapshot(1))
            while response.refusal is None:
                assert response.piece is None or response.piece.size == 0
                response = await request(ReadSnapshot(node, opened.handle, 0))
            assert "lead" in response.refusal.message
        finally:
            await Caller.close_all()
