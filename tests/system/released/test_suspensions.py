"""A tenant's errors give only the reasons for suspensions that were made at level 11."""

import os
from contextlib import closing

import pytest

from tests.support.polling import wait_until

from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import Servers


@pytest.mark.long
@pytest.mark.timeout(300)
def test_reason_from_before_the_raise_stays_out_of_errors(tmp_path):
    before, today = environment_of(check_out(LAST_RELEASE, tmp_path / "released")), dict(os.environ)

    def error():
        done = servers.run("lock", "name", "--", "true")
        assert (done.returncode, "is suspended" in done.stderr) == (77, True), done.stderr
        return done.stderr

    with closing(Servers(tmp_path, before, node_count=1)) as servers:
        servers.start("node-1", before)
        servers.start("router-1", today)
        wait_until(lambda: servers.run("status").returncode == 0, "the cluster to serve", 60)
        assert servers.run("tenant", "suspend", "default", "--reason", "private").returncode == 0
        servers.replace("node-1", today)
        assert servers.run("upgrade", "--yes").returncode == 0
        assert "private" not in error()
        assert "private" in servers.run("audit").stdout
        assert servers.run("tenant", "suspend", "default", "--reason", "unpaid").returncode == 0
        assert "(reason: unpaid)" in error()
