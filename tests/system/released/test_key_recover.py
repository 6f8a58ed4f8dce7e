"""``holdfast key recover`` against the nodes of an earlier release, whose upgrade needs the operator key."""

import os

import pytest

from tests.support.polling import wait_until

from ..integration.running import holdfast
from .mixed_cluster import earlier, servers

__all__ = ["earlier", "servers"]  # fixtures


@pytest.mark.long
def test_key_is_recovered_from_nodes_of_an_earlier_release(servers, earlier, tmp_path):
    for name in ("node-1", "node-2", "node-3", "router-1", "router-2"):
        servers.start(name, earlier.environment)
    wait_until(servers.is_well, "the earlier release serves", 30)
    done = holdfast("key", "recover", "--formation", str(tmp_path / "cluster" / "formation.json"))
    assert done.returncode == 0, done.stderr
    environment = {**os.environ, **servers.environment, "HOLDFAST_OPERATOR_KEY": done.stdout.strip()}
    assert "key.recover" in holdfast("audit", environment=environment).stdout
    refused = holdfast("key", "rotate", done.stdout.strip(), "--overlap", "1h", environment=environment)
    assert "run 'holdfast upgrade'" in refused.stderr, "an earlier router must not rotate without the overlap"
