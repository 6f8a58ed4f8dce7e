"""A key for all tenants and the overlap of a rotation must be named, and each error shows the line to write."""

import json

import pytest

from holdfast import InvalidArgument
from holdfast.cluster import LocalCluster, Shape
from tests.system.integration.shell import Shell


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.fixture
def shell(cluster, monkeypatch, capfd):
    shell = Shell(monkeypatch, capfd)
    shell.export(**cluster.environment)
    return shell


def keys_of(shell, tenant):
    shell.run(f"key list {tenant} --json")
    return {each["id"]: each["expires_ms"] for each in json.loads(shell.out)}


@pytest.mark.parametrize("options", ["", "--role read", "--role admin --json", "--role read --tenant ''"])
def test_operator_command_without_a_tenant_creates_no_key(shell, options):
    before = keys_of(shell, "operator")
    assert "--tenant operator" in shell.run(f"key create dashboard {options}", 64)
    assert shell.out == ""
    assert keys_of(shell, "operator") == before


def test_suggested_create_command_keeps_the_restrictions_of_the_key(shell):
    shell.run("key create 'night jobs' --role read --prefix 'a b/' --expires 1h --json", 64)
    shell.run(shell.err.partition("run: ")[2].replace("ID", "default"))
    key = json.loads(shell.out)["key"]
    assert (key["name"], key["role"], key["prefix"]) == ("night jobs", "read", "a b/")
    assert keys_of(shell, "default")[key["id"]] == key["created_ms"] + 3_600_000


def test_only_a_key_that_reads_all_tenants_is_announced(shell):
    assert "this key can read all tenants" in shell.run("key create prometheus --role read --tenant operator")
    assert "all tenants" not in shell.run("key create prometheus --role read --tenant default")


@pytest.mark.parametrize("has_leaked", [False, True])
def test_rotate_command_without_an_overlap_changes_nothing_and_suggests_both_choices(shell, has_leaked):
    shell.run("key create worker --tenant default")
    key = shell.out.strip()
    _, key_id, secret = key.split("_", 2)
    before = keys_of(shell, "default")
    message = shell.run(f"key rotate {key} --expires 30d", 64)
    assert secret not in message
    assert keys_of(shell, "default") == before
    command = f"holdfast key rotate {key_id} --expires 30d --overlap {'0' if has_leaked else '1h'}"
    assert command in message
    shell.run(command)
    assert (key_id in keys_of(shell, "default")) != has_leaked


async def test_admin_client_of_the_operator_creates_no_key_without_a_tenant(cluster):
    async with cluster.admin() as admin:
        before = (await admin.tenant()).keys
        with pytest.raises(InvalidArgument, match=r'tenant="ID" .* tenant="operator"'):
            await admin.create_key(role="read")
        assert (await admin.tenant()).keys == before


async def test_admin_client_rotates_only_with_an_overlap(cluster):
    async with cluster.admin() as admin:
        old = (await admin.create_key("default")).key
        with pytest.raises(InvalidArgument, match=r"rotate_key\(key, overlap=3600\) .* rotate_key\(key, overlap=0\)"):
            await admin.rotate_key(old.id)
        assert old in (await admin.tenant("default")).keys
        await admin.rotate_key(old.id, overlap=0)
        assert old.id not in [each.id for each in (await admin.tenant("default")).keys]
