"""The addresses of a node whose settings leave them open."""

import socket

import pytest

from holdfast_shard.node.addresses import default_addresses, reachable_listen_address

HOSTS = {
    "db1.example": ["127.0.1.1"],
    "alias": ["127.0.0.1"],
    "all": ["127.0.1.1", "203.0.113.2"],
    "b": ["203.0.113.2"],
}


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    def resolve(host, port, **_):
        if host not in HOSTS and not host[0].isdigit():
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, 0)) for each in HOSTS.get(host, [host])]

    monkeypatch.setattr(socket, "gethostname", lambda: "db1")
    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.parametrize(
    ("listen", "advertise", "join", "expected"),
    [
        (None, None, "b:7001", ("[::]:7001", "db1:7001")),
        (None, None, "all:7005", ("[::]:7001", "db1:7001")),
        (None, None, "b:7001 alias:7005", ("[::]:7005", "alias:7005")),
        (None, None, "db10.internal:7001 DB1.internal:7005", ("[::]:7005", "DB1.internal:7005")),
        (None, None, "203.0.113.2:7001 127.0.0.1:7005", ("127.0.0.1:7005", "127.0.0.1:7005")),
        (None, "other:7009", "alias:7001", ("[::]:7009", "other:7009")),
        ("[::]:7002", None, "alias:7001 alias:7002", ("[::]:7002", "alias:7002")),
        ("0.0.0.0:7009", None, "alias:7001", ("0.0.0.0:7009", "db1:7009")),
        ("203.0.113.1:7009", None, "alias:7001", ("203.0.113.1:7009", None)),
    ],
)
def test_node_advertises_its_entry_in_join_or_else_its_host_name(listen, advertise, join, expected):
    assert default_addresses(listen, advertise, join.split()) == expected


@pytest.mark.parametrize("address", ["localhost:7001", "127.0.0.1:7001", "b:7001", "all:7001", "unknown:7001"])
def test_address_that_is_reachable_or_meant_to_be_local_is_kept(address, caplog):
    assert reachable_listen_address(address, may_widen=True) == address
    assert not caplog.records


def test_own_name_on_loopback_opens_all_interfaces_or_warns(caplog):
    assert reachable_listen_address("db1.example:7001", may_widen=True) == "[::]:7001"
    assert reachable_listen_address("db1.example:7001", may_widen=False) == "db1.example:7001"
    assert [record.message for record in caplog.records] == ["the node's name resolves only to a loopback address"]
