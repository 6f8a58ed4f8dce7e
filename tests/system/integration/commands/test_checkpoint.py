"""``holdfast checkpoint``, ``locks unmark --checkpoint``, and the commands that show a checkpoint."""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster
from tests.agent.conftest import RunningAgent
from tests.cli.terminal import Terminal
from tests.support.seeds import unique_text
from tests.support.sources import ROOT
from tests.system.integration.running import HOLDFAST
from tests.system.integration.running import holdfast as run

pytestmark = pytest.mark.long

HOSTILE = b"\xff\x1b[2J[red]x\n"


@pytest.fixture
def name() -> str:
    return f"test/{unique_text()}"


@pytest.fixture
def holder(service: LocalCluster) -> Iterator[holdfast.sync.Client]:
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


def test_commands_under_a_lock_save_in_order_through_an_agent(service, settings, holder, name):
    script = """
        test -z "$(holdfast checkpoint "$HOLDFAST_LOCK_NAME")"
        for data in a b; do holdfast checkpoint --save $data; done
        holdfast checkpoint "$HOLDFAST_LOCK_NAME" --save "$(holdfast checkpoint "$HOLDFAST_LOCK_NAME")$(printf '\\377')"
    """
    with tempfile.TemporaryDirectory() as folder, RunningAgent(service, Path(folder) / "agent.sock"):
        through_agent = settings | {"HOLDFAST_URL": f"holdfast+unix://{folder}/agent.sock"}
        done = run("lock", name, "--", "sh", "-ec", script, environment=through_agent)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert subprocess.check_output([HOLDFAST, "checkpoint", name], env=settings) == b"b\xff"
    assert not holder.get(name).held


def test_example_in_the_reference_continues_from_its_last_run(settings, holder):
    (example,) = re.findall(r"(?m)^holdfast lock import .*", (ROOT / "docs/reference/cli.md").read_text())
    for _ in range(2):
        subprocess.run(["sh", "-c", example], env=settings, check=True)
    assert holder.get("import").checkpoint.data == b"2"


def test_save_that_repeats_the_first_data_still_excludes_a_late_save(service, settings, holder, name):
    with holder.lock(name) as lock:
        lock.save_checkpoint("idle")
        assert run("checkpoint", "--save", "idle", environment=settings | {"HOLDFAST_LOCK_ID": lock.id}).returncode == 0
        late = {"lock_id": lock.id, "sequence": 2, "data": "busy"}
        headers = {"Authorization": f"Bearer {service.api_key}"}
        assert httpx.post(f"{service.http_url}/v1/checkpoint", json=late, headers=headers).json()["code"] == "conflict"
        assert lock.load_checkpoint() == b"idle"


def test_refused_save_names_the_fix_and_keeps_the_checkpoint(settings, holder, name):
    def assert_refused(lock_id, arguments, code, text):
        done = run("checkpoint", *arguments, environment=settings | {"HOLDFAST_LOCK_ID": lock_id})
        assert (done.returncode, done.stdout) == (code, "")
        assert text in done.stderr

    with holder.lock(name) as lock:
        lock.save_checkpoint("kept")
        lock_id = lock.id
        assert_refused("", [name, "--save", "x"], 64, f"holdfast lock {name} -- holdfast checkpoint --save DATA")
        assert_refused(lock_id, [], 64, 'holdfast checkpoint "$HOLDFAST_LOCK_NAME"')
        assert_refused(lock_id, ["other", "--save", "x"], 64, "not to 'other': leave out the name")
        assert_refused(lock_id, ["--save", "-"], 64, '--save "$(cat)"')
        assert_refused(lock_id, ["--save", "x" * 1025], 64, "at most 1024 bytes")
    assert_refused(lock_id, ["--save", "x"], 1, "no longer held")
    assert holder.get(name).checkpoint.data == b"kept"


def test_tables_and_terminals_get_text_and_json_gets_the_exact_data(settings, holder, name):
    with holder.lock(name) as lock:
        lock.save_checkpoint(HOSTILE)
        token = lock.token
    shown = "\ufffd\ufffd[2J[red]x\ufffd"
    assert f"checkpoint {shown} (token {token})" in run("list", name, environment=settings).stdout
    assert shown in run("locks", "history", name, environment=settings).stdout
    fields = {"data": "", "data_base64": "/xtbMkpbcmVkXXgK", "token": token, "restored": False}
    assert json.loads(run("checkpoint", name, "--json", environment=settings).stdout) == fields
    assert json.loads(run("get", name, "--json", environment=settings).stdout)[0]["checkpoint"] == fields
    with Terminal(f"{HOLDFAST} checkpoint {name}", settings) as terminal:
        terminal.expect(shown)
        terminal.expect("gets the exact data")
        assert terminal.finish() == 0


def test_tenant_with_a_full_quota_can_delete_a_checkpoint(service, settings):
    key = json.loads(run("tenant", "create", "filled", "--quota", "held=40", "--json", environment=settings).stdout)
    tenant = settings | {"HOLDFAST_API_KEY": key["api_key"]}
    with holdfast.sync.connect(service.url, key["api_key"]) as client:
        with client.lock("a") as lock:
            lock.save_checkpoint("1")
        assert run("tenant", "set", "filled", "--quota", "held=0", environment=settings).returncode == 0
        assert "locks unmark NAME --checkpoint" in run("lock", "a", "--", "true", environment=tenant).stderr
        assert run("locks", "unmark", "a", "--checkpoint", environment=tenant).returncode == 0
        assert client.get("a").checkpoint is None
