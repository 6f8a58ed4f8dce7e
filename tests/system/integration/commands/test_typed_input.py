"""Commands, the admin client and the HTTP API with mistyped, pasted and oddly encoded values."""

from __future__ import annotations

import base64
import json
import socket
import subprocess
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

import holdfast.admin
import holdfast.sync
from holdfast.cli import main
from holdfast.cluster import LocalCluster
from holdfast.errors import InvalidArgument, NotFound
from holdfast_common.protocol.text.addresses import split_address
from tests.system.integration import running

SECRET = "Sec-ret_9" * 4 + "abcdefg"
KEY = f"hf_abcdefghijkl_{SECRET}"
LATIN_1 = "M\udcfcller"
HUGE = "9" * 20

Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def run(service: LocalCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a command in this process."""
    for name, value in service.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("holdfast_cli.forbid_core_dumps", lambda: None)
    monkeypatch.setattr("holdfast_cli.program.prepare_output", lambda: None)
    return lambda *words: subprocess.CompletedProcess(words, main(words), *capsys.readouterr())


def http(service: LocalCluster, target: bytes, body: object = None) -> tuple[int, str]:
    data = b"" if body is None else json.dumps(body).encode()
    head = f"Host: a\r\nAuthorization: Bearer {service.api_key}\r\nConnection: close\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
    address = split_address(service.environment["HOLDFAST_HTTP_URL"].removeprefix("http://"))
    with socket.create_connection(address, timeout=30) as stream, stream.makefile("rb") as response:
        stream.sendall(target + b" HTTP/1.1\r\n" + head.encode() + data)
        text = response.read().decode()
    return int(text.split()[1]), text


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        (f"tenant create mueller --display {LATIN_1}", "display must be encodable as UTF-8"),
        (f"get {LATIN_1} --tenant default", "UTF-8"),
        (f"locks history {LATIN_1}", "UTF-8"),
        (f"tenant set default --weight {HUGE}", "weight must be below"),
        (f"tenant set default --quota rate={HUGE}", "N must be an integer"),
        ("break a --tenant default --token -1", "token must be at least 0"),
        ("audit --tenant Default", "did you mean 'default'"),
        ("audit --action tenant.created", "action must be one of"),
        ("audit --key-id worker", "key id must be"),
        ("audit --since 1h --until 2h", "--since must be before --until"),
        ("lock a --wait 1y -- true", "--wait"),
        (f"key create {KEY} --tenant default", "must not contain an API key"),
        (f"status {KEY}", "hf_abcdefghijkl_<hidden>"),
        (f"usage redis://:{SECRET}@host", "<hidden>@host"),
    ],
    ids=ascii,
)
def test_invalid_value_is_a_usage_error_that_names_its_cause(run: Run, command: str, cause: str) -> None:
    done = run(*command.split())
    assert (done.returncode, cause in done.stderr, SECRET in done.stderr) == (64, True, False), done.stderr


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("tenant show Default", "did you mean 'default'"),
        (f"tenant show {KEY}", "tenant id must"),
        (f"key revoke {SECRET}", "key id must be"),
    ],
)
def test_malformed_id_has_the_exit_code_of_a_missing_one_and_names_its_cause(
    run: Run, command: str, cause: str
) -> None:
    done = run(*command.split())
    assert (done.returncode, cause in done.stderr, SECRET in done.stderr) == (1, True, False), done.stderr


async def test_malformed_id_is_not_found_by_the_admin_client_and_over_http(service: LocalCluster) -> None:
    async with holdfast.admin.connect(service.url, service.operator_key) as admin:
        for call in (admin.tenant("No_Such"), admin.revoke_key(""), admin.rotate_key("no-such-key", overlap=0)):
            with pytest.raises(NotFound, match="id must"):
                await call
    status, text = http(service, b"POST /v1/admin", {"type": "tenant.show", "tenant": "No_Such"})
    assert (status, "id must" in text) == (404, True), text


def test_new_tenant_id_and_time_zone_are_cleaned(run: Run) -> None:
    assert "created tenant pasted;" in run("tenant", "create", '"pasted"\r').stderr
    assert run("lock", "zoned", "--once-per", "1d", "--timezone", '"UTC"\r', "--", "true").returncode == 0


def test_empty_option_of_the_agent_counts_as_unset(run: Run) -> None:
    assert (
        run("agent", "--show-config", "--listen", "", "--ca", "").stdout == run("agent", "--show-config").stdout != ""
    )


def test_whole_key_is_revoked_and_found_by_typed_audit_filters(run: Run) -> None:
    key = run("key", "create", "leaked", "--tenant", "default").stdout.strip()
    assert run("key", "revoke", f'"{key}"\r').returncode == 0
    assert key.split("_")[1] not in run("key", "list", "default").stdout
    filters = ("--action", "Key.Revoke", "--target", key, "--since", "2020-01-01", "--until", "21000101")
    assert [record["action"] for record in json.loads(run("audit", "--json", *filters).stdout)] == ["key.revoke"]


def test_audit_of_tenant_that_never_existed_is_an_error(run: Run) -> None:
    done = run("audit", "--tenant", "defualt")
    assert (done.returncode, "there is no tenant" in done.stderr) == (1, True)


@pytest.mark.parametrize("tenant", [(), ("--tenant", "default")])
def test_secrets_in_name_and_reason_do_not_reach_the_audit_log(run: Run, tenant: tuple[str, ...]) -> None:
    done = run("break", KEY, *tenant, "--reason", f"leaked with redis://:{SECRET}@host")
    logged = run("audit", "--json", "--action", "lock.break").stdout
    assert "hf_abcdefghijkl_<hidden>" in logged
    assert SECRET not in done.stderr + logged


@pytest.mark.parametrize("metadata", ['{\n\t"owner": "山田\u3000太郎"\n}'.encode(), b"\xff\x00\xfe"])
def test_json_output_has_exact_metadata(run: Run, metadata: bytes) -> None:
    with holdfast.sync.connect() as client, client.lock("exact/a", metadata=metadata):
        commands = ["get exact/a", "list exact/", "get exact/a --tenant default", "list exact/ --tenant default"]
        locks = [json.loads(run(*command.split(), "--json").stdout)[0] for command in commands]
        locks.append(json.loads(run("locks", "history", "exact/a", "--json").stdout)["lock"])
    for (holder,) in (lock["holders"] for lock in locks):
        assert holder["metadata"].encode() + base64.b64decode(holder["metadata_base64"]) == metadata


def test_operator_key_is_cleaned_or_blamed_by_name(
    run: Run, service: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", f"'{service.environment['HOLDFAST_OPERATOR_KEY']}'\r\n")
    assert json.loads(run("status", "--json").stdout)["whole"]
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", SECRET)
    assert "HOLDFAST_OPERATOR_KEY is not an API key" in run("status").stderr
    assert run("get", "a").returncode == 0
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", KEY)
    for done in (run("status"), run("tenant", "list")):
        assert (done.returncode, "set HOLDFAST_OPERATOR_KEY" in done.stderr) == (77, True), done.stderr


async def test_admin_client_rejects_invalid_arguments(service: LocalCluster) -> None:
    async with holdfast.admin.connect(service.url, service.api_key, timeout=timedelta(seconds=30)) as admin:
        for call in (admin.tenant(7), admin.create_key(role="x"), admin.history("a", limit=1.5)):
            with pytest.raises(InvalidArgument):
                await call
    with pytest.raises(InvalidArgument, match="timeout"):
        holdfast.admin.connect(service.url, service.api_key, timeout=float("nan"))


@pytest.mark.parametrize("prefix", ["café".encode(), b"caf%E9", b"a b"])
def test_http_explains_that_a_url_must_be_percent_encoded(service: LocalCluster, prefix: bytes) -> None:
    status, text = http(service, b"GET /v1/locks?prefix=" + prefix)
    assert (status, "percent-encoded" in text) == (400, True)


def test_http_error_hides_a_misplaced_key(service: LocalCluster) -> None:
    for target, body in ((b"POST /v1/acquire", {"name": "a", "mode": KEY}), (f"GET /v1/{KEY}".encode(), None)):
        status, text = http(service, target, body)
        assert (status // 100, SECRET in text) == (4, False)


@pytest.mark.long
@pytest.mark.parametrize("command", ["router --formation f", "node run --data d"])
def test_usage_error_of_server_hides_a_misplaced_key(command: str) -> None:
    done = running.holdfast(*command.split(), KEY)
    assert (done.returncode, "<hidden>" in done.stderr, SECRET in done.stderr) == (2, True, False)


@pytest.mark.long
def test_cluster_with_tls_runs_in_a_directory_whose_name_is_not_utf8(tmp_path: Path) -> None:
    up = ("up", "--nodes", "1", "--listen", "127.0.0.1:0", "--tls", "--data", str(tmp_path / LATIN_1))
    done = running.holdfast(*up, "--", running.HOLDFAST, "get", "a", environment=running.environment_in(tmp_path))
    assert done.returncode == 0, done.stderr
