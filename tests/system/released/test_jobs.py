"""Today's SDK and router work with nodes that do not follow the runs of jobs."""

import os
import re

import httpx
import pytest

import holdfast.sync
from tests.support.polling import wait_until
from tests.support.ports import free_addresses

from .checkout import RELEASE_0_4, RELEASE_0_5, check_out, environment_of
from .mixed_cluster import Servers

YEAR_S = 365 * 86_400
NODES = ("node-1", "node-2", "node-3")


def run_jobs(servers, router):
    """Run a job with retries and one without, each with a failure, and check that neither runs too often."""
    with holdfast.sync.connect(servers.url_of(router), servers.environment["HOLDFAST_API_KEY"]) as client:
        for retry in (False, True):
            name = f"{router}/{retry}"
            with pytest.raises(KeyError), client.once(name, every=YEAR_S, retry=retry):
                raise KeyError
            if retry:
                with client.once(name, every=YEAR_S, retry=retry):
                    pass
            with pytest.raises(holdfast.NotDue), client.once(name, every=YEAR_S, retry=retry):
                pass
            with client.lock(name, wait=0):
                pass


@pytest.mark.long
@pytest.mark.timeout(200)
@pytest.mark.parametrize("revision", [RELEASE_0_5, pytest.param(RELEASE_0_4, marks=pytest.mark.soak)])
def test_jobs_and_tenant_metrics_work_with_the_nodes_of_a_release(tmp_path, revision):
    release = environment_of(check_out(revision, tmp_path / "release"))
    servers = Servers(tmp_path, release)
    [http] = free_addresses(1)

    def missing_sources():
        headers = {"Authorization": f"Bearer {servers.environment['HOLDFAST_API_KEY']}"}
        page = httpx.get(f"http://{http}/metrics", headers=headers, timeout=30).raise_for_status().text
        return set(re.findall(r'(?m)^holdfast_tenant_metrics_partial{missing="(\w+)".* 1\.0$', page))

    try:
        for name in (*NODES, "router-1"):
            servers.start(name, release)
        servers.start("router-2", os.environ, "--http", http)
        wait_until(servers.is_well, "the cluster to start", 90)
        run_jobs(servers, "router-1")
        run_jobs(servers, "router-2")
        wait_until(lambda: not {"groups", "jobs"} & missing_sources(), "metrics that report no missing group", 30)
    finally:
        servers.close()
