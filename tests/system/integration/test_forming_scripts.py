"""The scripts that form a cluster wait for it, and can be run again after any failure."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from holdfast_shard.backup.file import Backup
from holdfast_shard.backup.restore import Restore
from tests.shard.backup.history import History
from tests.support import kubectl

from .examples import blocks
from .running import HOLDFAST

INFRA = Path(__file__).parents[3] / "infra"
SAMPLE = Path(__file__).parents[2] / "shard" / "backup" / "version-1.backup"
PODS = [f"holdfast-node-{number}" for number in range(3)]


def run(root, *command, **variables):
    path = os.pathsep.join([str(root), str(Path(HOLDFAST).parent), os.environ["PATH"]])
    environment = {**os.environ, "PATH": path, **variables}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)


def form(root, directory="kept", fail="", **variables):
    (root / "fail").write_text(fail)
    (root / "calls").write_text("")
    return run(root, INFRA / "kubernetes" / "form.sh", root / directory, **variables)


def program(path, script):
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)


@pytest.fixture
def root(tmp_path):
    kubectl.install(tmp_path)
    for name in ("sleep", "sync"):
        program(tmp_path / name, "")
    program(tmp_path / "in-router", """echo '{"id": "1", "token": "hfj_'$$'"}'""")
    return tmp_path


def assert_formed(root):
    formation = (root / "holdfast-formation" / "formation.json").read_text()
    assert {(root / pod / "node" / "formation.json").read_text() for pod in PODS} == {formation}
    identities = [(root / pod / "node" / "identity").read_text() for pod in PODS]
    assert identities == [node[2] for node in json.loads(formation)["nodes"]]
    assert (root / "holdfast-keys" / "api_key").read_text().startswith("hf_")
    assert (root / "holdfast-join" / "token").read_text().startswith("hfj_")
    assert not list((root / "kept" / "cluster").glob("node-*"))


def interrupt_before_the_first_pod(root):
    """Run the slow steps once, and leave only the local files."""
    assert "has not started" in form(root, WAIT_SECONDS="0").stderr
    program(root / "holdfast", "")  # The certificates exist now.
    for made in root.glob("holdfast-*"):
        shutil.rmtree(made)


@pytest.mark.long
def test_kubernetes_form_resumes_after_a_failure_before_or_after_a_step_took_effect(root):
    interrupt_before_the_first_pod(root)
    shutil.copytree(root / "kept", root / "start")
    # The first pod's data is copied in call 15, and the other pods repeat those calls.
    for fault in ("15 before", "15 after"):
        for made in (*root.glob("holdfast-*"), root / "kept"):
            shutil.rmtree(made)
        shutil.copytree(root / "start", root / "kept")
        assert form(root, fail=fault).returncode != 0, fault
        again = form(root)
        assert again.returncode == 0, (fault, again.stderr)
        assert_formed(root)


@pytest.mark.long
def test_kubernetes_form_never_gives_initial_data_to_a_node_that_lost_its_volume(root):
    interrupt_before_the_first_pod(root)
    assert "cannot copy" in form(root, fail="15 after").stderr
    shutil.rmtree(root / PODS[0] / "node")
    assert "the volume was lost" in form(root).stderr
    assert not (root / PODS[0] / "node").exists()
    assert not (root / "holdfast-join").exists(), "the other pods must keep waiting for their data"


@pytest.mark.long
def test_kubernetes_form_stops_waiting_for_a_token_that_the_cluster_refuses(root):
    interrupt_before_the_first_pod(root)
    for script, advice in (("exit 77", "keys.json is refused"), ("echo holdfast upgrade >&2; exit 1", "upgrade")):
        program(root / "in-router", script)
        assert advice in form(root).stderr
        assert not (root / "holdfast-join").exists()


@pytest.mark.long
def test_kubernetes_form_leaves_an_existing_cluster_unchanged(root):
    assert form(root).returncode == 0
    (root / "holdfast-keys" / "operator_key").write_text("replaced")
    program(root / "in-router", "exit 1")  # No second token is made.
    assert form(root, WAIT_SECONDS="0").returncode == 0
    authority = (root / "holdfast-authority" / "authority.pem").read_text()
    assert "belongs to cluster" in form(root, "other").stderr
    assert (root / "holdfast-authority" / "authority.pem").read_text() == authority
    assert (root / "holdfast-keys" / "operator_key").read_text() == "replaced"
    assert_formed(root)


@pytest.mark.long
def test_kubernetes_form_delivers_a_restored_cluster_with_its_snapshots_and_the_old_authority(root):
    assert form(root, "holdfast-cluster").returncode == 0
    authority = (root / "holdfast-authority" / "authority.pem").read_text()
    for made in set(root.glob("holdfast-*")) - {root / "holdfast-cluster"}:
        shutil.rmtree(made)
    shutil.copy(SAMPLE, root / "cluster.backup")
    (root / "infra").symlink_to(INFRA)
    (script,) = [each for each in blocks((INFRA / "README.md").read_text(), "sh") if "holdfast restore" in each]
    done = run(root, "sh", "-ec", f"cd {root}\n" + script.replace("--out", "--yes --out"))
    assert done.returncode == 0, done.stderr
    assert all(list((root / pod / "node").glob("snapshot-*")) for pod in PODS)
    assert (root / "holdfast-authority" / "authority.pem").read_text() == authority


@pytest.mark.long
def test_docker_form_starts_over_after_a_failure_but_keeps_used_data(root):
    cluster, keys = root / "cluster", root / "keys"
    command = [INFRA / "docker" / "form.sh", cluster, keys, "--nodes", "127.0.0.1:7001", "--replicas", "1"]
    assert run(root, *command).returncode != 0, "the directory for the keys is missing"
    keys.mkdir()
    assert run(root, *command).returncode == 0
    assert (keys / "api_key").read_text().startswith("hf_")
    assert (cluster / "formation.json").read_text() == (cluster / "node-1" / "formation.json").read_text()
    (cluster / "node-1" / "begun").touch()
    (cluster / "formation.json").unlink()
    assert "a node has run" in run(root, *command).stderr
    assert (cluster / "node-1" / "identity").exists()


def test_docker_form_keeps_restored_directories_even_without_the_formation_file(root):
    cluster, now_ms = root / "cluster", 1_850_000_000_000
    with Backup(History().back_up(root / "backup")) as backup:
        made = Restore(backup, ["127.0.0.1:7001"], replicas=1, closed_ms=0, rerun_windows=False, now_ms=now_ms)
        formation = made.write(cluster)
    command, files = [INFRA / "docker" / "form.sh", cluster, root], set((cluster / "node-1").iterdir())
    assert run(root, *command).returncode == 0
    formation.unlink()
    assert "has restored data" in run(root, *command).stderr
    assert set((cluster / "node-1").iterdir()) == files


def test_kubernetes_nodes_never_share_a_machine_and_agents_have_a_quota():
    base = INFRA / "kubernetes" / "base"
    files = (base / "nodes.yaml", base / "agents.yaml")
    found = {each["kind"]: each["spec"] for file in files for each in yaml.safe_load_all(file.read_text())}
    nodes = found["StatefulSet"]
    apart = nodes["template"]["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert apart == [{"topologyKey": "kubernetes.io/hostname", "labelSelector": nodes["selector"]}]
    assert nodes["volumeClaimTemplates"][0]["spec"]["accessModes"] == ["ReadWriteOnce"]
    assert (nodes["podManagementPolicy"], found["Service"]["publishNotReadyAddresses"]) == ("Parallel", True)
    (scope,) = found["ResourceQuota"]["scopeSelector"]["matchExpressions"]
    assert scope["values"] == [found["DaemonSet"]["template"]["spec"]["priorityClassName"]]
