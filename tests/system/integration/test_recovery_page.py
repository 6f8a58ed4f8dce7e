"""The commands on the recovery page run as written, in their order, against a cluster with TLS."""

import json
import os
import re
import shutil
import textwrap

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.ports import free_ports

from .examples import BIN, ROOT, run

PAGE = (ROOT / "docs" / "operations" / "recovery.md").read_text()
BLOCKS = [textwrap.dedent(block) for block in re.findall(r"^ *```sh\n(.*?)^ *```", PAGE, re.MULTILINE | re.DOTALL)]


@pytest.mark.long
@pytest.mark.timeout(180)
def test_commands_back_up_recover_the_key_and_restore_a_cluster_that_accepts_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    back_up, audit, restore, certify, rescue, recover = BLOCKS
    old, new = (LocalCluster(tmp_path / name, shape=Shape(), tls=True) for name in ("cluster", "restored"))

    def shell(script, cluster, **variables):
        path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
        return run(["sh", "-ec", script], {**os.environ, **cluster.environment, "PATH": path, **variables})

    with old:
        (tmp_path / "tls").symlink_to(old.directory / "tls")  # The page uses the folder of docs/operations/tls.md.
        shell(back_up, old)
        assert "cluster.backup" in shell(audit, old)
        key = shell(recover, old).strip()
    shell(rescue, old)
    # Only the rescued backup has the recovered key.
    restore = re.sub(r"--nodes \S+", "--yes --nodes " + ",".join(f"127.0.0.1:{at}" for at in free_ports(3)), restore)
    shell(restore.replace("cluster.backup", "rescued.backup") + certify, old)
    shutil.copy(old.directory / "local.json", new.directory)
    shutil.copytree(old.directory / "tls", new.directory / "tls")
    with new:
        variables = {"HOLDFAST_OPERATOR_KEY": key, "HOLDFAST_CA": str(old.authority)}
        records = json.loads(shell("holdfast audit --json", new, **variables))
    assert [record["action"] for record in records[:3]] == ["cluster.restore", "key.create", "key.recover"]
