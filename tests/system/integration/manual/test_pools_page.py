"""The commands on the page about pools run as written, and held locks delay no change of a pool."""

import asyncio
import json
import os

import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import Conflict
from tests.system.integration import running
from tests.system.integration.examples import BIN, ROOT, blocks, run

PAGE = (ROOT / "docs" / "operations" / "pools.md").read_text()


class ZonedCluster(LocalCluster):
    def node_arguments(self, number):
        return ["--zone", "eu"]

    def command(self, line, *, key=None, code=0):
        """Run a command as the operator or with a tenant's key, and return all its output."""
        keys = {"HOLDFAST_API_KEY": key, "HOLDFAST_OPERATOR_KEY": ""} if key else {}
        result = running.holdfast(*line.split(), environment=os.environ | self.environment | keys)
        assert result.returncode == code, result.stderr
        return result.stdout if "--json" in line else result.stdout + result.stderr


@pytest.mark.long
@pytest.mark.timeout(180)
def test_commands_add_fill_and_change_a_pool_that_other_tenants_do_not_see(tmp_path):
    with ZonedCluster(tmp_path, shape=Shape(nodes=1, groups=1, replicas=1)) as cluster:
        command = cluster.command
        environment = os.environ | cluster.environment | {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}

        def views(key=None):
            lines = ("status --details", "status --json", "tenant list", "tenant show --json")
            return "".join(command(line, key=key) for line in lines)

        assert "pool" not in views() + command("cluster show") + command("cluster show --json")
        create, list_, create_tenant, *changes = blocks(PAGE, "sh")
        assert "3 lock groups in 2 pools" in run(["sh", "-ec", create], environment)
        assert "eu-1 2 0 eu yes" in " ".join(run(["sh", "-ec", list_], environment).split())
        shop_key = run(["sh", "-ec", create_tenant], environment).strip()
        for script in changes:
            run(["sh", "-ec", f"{script.strip()} --yes"], environment)
        command("tenant create later")

        pools = json.loads(command("pool list --json"))
        assert [(each["name"], each["groups"], each["tenants"], each["leader_zone"]) for each in pools] == [
            ("default", [1], 1, ""),
            ("eu-1", [2, 3, 4], 2, ""),
        ]
        assert json.loads(command("status --json"))["pools"] == pools
        headers = {"Authorization": f"Bearer {cluster.operator_key}"}
        listed = httpx.post(f"{cluster.http_url}/v1/admin", json={"type": "pool.list"}, headers=headers)
        assert listed.json()["result"]["pools"] == pools
        tenants = {each["id"]: each.get("pool") for each in json.loads(command("tenant list --json"))}
        assert (tenants["default"], tenants["shop"], tenants["later"]) == ("default", "eu-1", "eu-1")
        assert "pool.create" in command("audit --action pool")

        assert "pool" not in views(cluster.api_key)
        for key, groups in ((cluster.api_key, [0, 1]), (shop_key, [0, 2, 3, 4])):
            (node,) = json.loads(command("status --json", key=key))["nodes"]
            assert [each["group"] for each in node["groups"]] == groups
        command("pool list", key=shop_key, code=77)
        assert "exists already" in command("pool create eu-1 --groups 1", code=1)
        assert "there is no pool eu-2" in command("cluster set --pool eu-2 --groups 2 --yes", code=1)
        assert "there is no pool eu-2" in command("tenant create lost --pool eu-2", code=1)


@pytest.mark.long
@pytest.mark.timeout(180)
async def test_groups_are_added_and_drained_while_locks_are_held(tmp_path):
    def command(line, **options):
        return asyncio.to_thread(cluster.command, line, **options)

    with ZonedCluster(tmp_path, shape=Shape(nodes=2, groups=2, replicas=1)) as cluster:
        async with holdfast.connect(cluster.url, cluster.api_key) as client, cluster.admin() as admin:
            locks = [client.lock(f"long/{number}", ttl=120) for number in range(2000)]
            for start in range(0, len(locks), 500):
                await asyncio.gather(*(lock.acquire() for lock in locks[start : start + 500]))
            assert "must move" in await command("cluster set --groups 3 --yes")
            state = await admin.wait_until(lambda state: sum(each.stragglers for each in state.groups) > 500, 10)
            assert [each.slots // 1365 for each in state.groups[1:]] == [1, 1, 1]

            await command("pool create second --groups 1")
            await command("cluster set --groups 1 --yes")
            assert "1 -> 0" in await command("cluster show")
            assert [each.settled for each in await admin.pools()] == [True, True]
            assert all(lock.held for lock in locks)


@pytest.mark.long
async def test_pool_that_is_down_takes_no_tenant_and_is_hidden_from_the_tenants_of_another(tmp_path):
    with LocalCluster(tmp_path, shape=Shape(nodes=4, groups=1, replicas=1)) as cluster:
        async with cluster.admin() as admin, holdfast.admin.connect(cluster.url, cluster.api_key) as tenant:
            await admin.create_pool("second", groups=4)
            state = await admin.wait_until(lambda state: state.settled and state.pools[1].ready, 30)
            (node,) = {1, 2, 3, 4}.difference(*(each.voters for each in state.groups[:2]))
            cluster.kill(node)
            await admin.wait_until(lambda state: not state.pools[1].ready, 30)
            with pytest.raises(Conflict, match="pool second is not ready"):
                await admin.create_tenant("shop", pool="second")
            assert any("of pool second has no ready leader" in each for each in (await admin.status()).troubles)
            assert (await tenant.status()).troubles == []


@pytest.mark.long
async def test_wait_until_settled_waits_for_the_leaders_of_a_new_pool(tmp_path):
    with LocalCluster(tmp_path, shape=Shape(nodes=1, groups=1, replicas=1)) as cluster:
        async with cluster.admin() as admin:
            await admin.create_pool("second", groups=4)
            assert (await admin.wait_until_settled(60)).pools[1].ready


@pytest.mark.long
async def test_wait_until_settled_does_not_wait_for_a_pool_that_is_down(tmp_path):
    with LocalCluster(tmp_path, shape=Shape(nodes=4, groups=1, replicas=1)) as cluster:
        async with cluster.admin() as admin:
            await admin.create_pool("second", groups=4)
            state = await admin.wait_until(lambda state: state.settled and state.pools[1].ready, 60)
            (node,) = {1, 2, 3, 4}.difference(*(each.voters for each in state.groups[:2]))
            cluster.kill(node)
            await admin.wait_until(lambda state: not state.pools[1].ready, 30)
            assert (await asyncio.wait_for(admin.wait_until_settled(), 30)).settled
