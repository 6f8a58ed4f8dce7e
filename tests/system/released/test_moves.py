"""Real nodes and routers find a node that has changed its address, also beside servers of the last release."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

from holdfast._transport.url import parse_url
from holdfast.cluster.status import fetch_status
from holdfast.errors import HoldfastError
from holdfast_common.servers.formation import read_formation
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.support.replacement import replace_node

from .checkout import LAST_RELEASE, check_out, environment_of
from .mixed_cluster import Servers

pytestmark = pytest.mark.long

TODAY = dict(os.environ)


def addresses_in(directory):
    return [node.address for node in read_formation(directory / "cluster" / "formation.json").nodes]


def wait_for(servers, router, *nodes):
    """Wait until the router reaches exactly these nodes under their own numbers, and every group has a leader."""

    def serves():
        try:
            status = fetch_status(parse_url(servers.url_of(router)), servers.environment["HOLDFAST_OPERATOR_KEY"])
        except HoldfastError:
            return False
        pids = [node.pid if node.up else None for node in status.nodes]
        wanted = [servers.running[f"node-{node}"].pid if node in nodes else None for node in (1, 2, 3)]
        return pids == wanted and len(status.leaders()) == 3

    wait_until(serves, f"{router} reaches nodes {nodes}", 60)


def test_two_nodes_that_swap_addresses_serve_without_the_third(tmp_path):
    with closing(Servers(tmp_path)) as servers:
        first, second, _ = addresses_in(tmp_path)
        servers.start("node-1", TODAY, "--listen", second)
        servers.start("node-2", TODAY, "--listen", first)
        servers.start("router-1", TODAY)
        wait_for(servers, "router-1", 1, 2)


def test_replacement_finds_nodes_that_have_moved_and_a_router_prefers_it_to_the_old_disk(tmp_path):
    data, (first, second, third) = tmp_path / "cluster", free_addresses(3)
    with closing(Servers(tmp_path)) as servers:
        servers.start("node-1", TODAY, "--listen", first)
        servers.start("node-2", TODAY, "--listen", second)
        servers.start("node-3", TODAY)
        servers.start("router-1", TODAY)
        wait_for(servers, "router-1", 1, 2, 3)
        for name in ("node-3", "node-2", "node-1"):
            servers.stop(name)
        (data / "node-3").rename(data / "node-lost")
        replace_node(3, [data / "node-1", data / "node-2"], data / "node-3")
        servers.start("node-1", TODAY, "--listen", first)
        servers.start("node-2", TODAY, "--listen", second)
        servers.start("node-3", TODAY, "--listen", third)
        wait_for(servers, "router-1", 1, 2, 3)

        # The old disk has the only address that a new router knows, and its report is the most recent one.
        servers.start("node-lost", TODAY)
        servers.start("router-2", TODAY)
        wait_for(servers, "router-2", 1, 2, 3)


def test_nodes_move_beside_the_last_release(tmp_path):
    before = environment_of(check_out(LAST_RELEASE, tmp_path / "released"))
    first, second = free_addresses(2)
    with closing(Servers(tmp_path, before)) as servers:
        servers.start("node-1", before, "--listen", first)
        servers.start("node-2", TODAY)
        servers.start("node-3", before)
        servers.start("router-1", TODAY)
        servers.start("router-2", before)
        wait_for(servers, "router-1", 1, 2, 3)
        members = tmp_path / "cluster" / "node-2" / "members.json"
        wait_until(lambda: members.exists() and first in members.read_text(), "node 2 to store node 1's address", 60)
        servers.stop("node-2")
        servers.start("node-2", TODAY, "--listen", second)
        wait_for(servers, "router-1", 1, 2, 3)
        wait_for(servers, "router-2", 1, 2, 3)

        # Node 1 does not dial, so node 2 needs the stored address.
        servers.stop("node-3")
        servers.stop("node-2")
        servers.start("node-2", TODAY, "--listen", second)
        wait_for(servers, "router-1", 1, 2)
