"""How local clusters choose the ports of their nodes."""

import socket

import pytest

from holdfast.cluster import ClusterError, LocalCluster, forming
from tests.support.ports import free_ports


@pytest.fixture
def only_port(monkeypatch):
    (port,) = free_ports(1)
    monkeypatch.setattr(forming, "PORTS", range(port, port + 1))
    return port


def test_port_that_one_cluster_has_chosen_is_kept_for_its_node(only_port, tmp_path):
    assert LocalCluster(data=tmp_path / "first").node_addresses(1) == [f"127.0.0.1:{only_port}"]
    with pytest.raises(ClusterError, match="fewer than 1 of the ports"):
        LocalCluster(data=tmp_path / "second").node_addresses(1)
    socket.create_server(("127.0.0.1", only_port)).close()


def test_port_that_is_not_reserved_can_be_bound_without_options(only_port):
    assert forming.free_ports(1) == [only_port]
    with socket.socket() as server:
        server.bind(("127.0.0.1", only_port))
