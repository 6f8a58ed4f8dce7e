"""Tests that the relays have their intended effects. They check only lower bounds of times."""

from __future__ import annotations

import selectors
import socket
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from loadtests.harness.relays import HUB, Relays

SERVER, CLIENT = 1, 2
PATIENCE_S = 30
CALLER = "import socket, sys; out = socket.create_connection(sys.argv[1].split(':')); out.send(b'abc'); out.recv(1)"

Ends = tuple[socket.socket, socket.socket]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the relays read /proc")


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        yield server


@pytest.fixture
def relays(server: socket.socket) -> Iterator[Relays]:
    with Relays(1, {SERVER: f"127.0.0.1:{server.getsockname()[1]}"}) as relays:
        yield relays


@pytest.fixture
def ends(relays: Relays, server: socket.socket) -> Iterator[Ends]:
    with _dial(relays) as near, server.accept()[0] as far:
        yield near, far


def _dial(relays: Relays) -> socket.socket:
    return socket.create_connection(relays.reach(SERVER).split(":"))


def _is_silent(end: socket.socket) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(end, selectors.EVENT_READ)
        return not selector.select(0.1)


def _transfer_s(sender: socket.socket, receiver: socket.socket, size_bytes: int = 1) -> float:
    began = time.monotonic()
    sender.sendall(bytes(size_bytes))
    assert len(receiver.recv(size_bytes, socket.MSG_WAITALL)) == size_bytes
    return time.monotonic() - began


def test_cut_holds_back_data_and_close_in_one_direction(relays: Relays, ends: Ends) -> None:
    near, far = ends
    relays.cut(HUB, SERVER)
    near.sendall(b"?")
    _transfer_s(far, near)
    near.close()
    assert _is_silent(far)
    relays.mend(HUB, SERVER)
    assert far.recv(2, socket.MSG_WAITALL) == b"?"


def test_link_is_chosen_by_the_dialing_process(relays: Relays, server: socket.socket) -> None:
    relays.cut(HUB, SERVER)
    command = [*relays.prefix(CLIENT), sys.executable, "-IS", "-c", CALLER, relays.reach(SERVER)]
    with _dial(relays), subprocess.Popen(command), server.accept()[0] as far:
        assert far.recv(3, socket.MSG_WAITALL) == b"abc"
        assert _is_silent(server)
    assert (relays.sent_bytes(CLIENT, SERVER), relays.sent_bytes(HUB, SERVER)) == (3, 0)


def test_shaped_link_has_distance_and_bandwidth_in_both_directions(relays: Relays, ends: Ends) -> None:
    relays.shape(HUB, SERVER, round_trip_ms=100, megabits=4)
    for sender, receiver in (ends, ends[::-1]):
        assert _transfer_s(sender, receiver) >= 0.05
        assert _transfer_s(sender, receiver, 50_000) >= 0.15


def test_slow_or_lossy_host_delivers_late(relays: Relays, ends: Ends) -> None:
    relays.slow(HUB, rate_kbit=800)
    assert _transfer_s(*ends, 10_000) >= 0.1
    relays.quicken(HUB)
    relays.lose(HUB, 30)
    assert any(_transfer_s(*ends) >= 0.2 for _ in range(100))


def test_hidden_address_ignores_only_new_connections(relays: Relays, server: socket.socket, ends: Ends) -> None:
    relays.hide(relays.reach(SERVER))
    with _dial(relays) as ignored:
        _transfer_s(*ends)
        assert _is_silent(server)
        assert _is_silent(ignored)
    relays.reveal(relays.reach(SERVER))
    with _dial(relays):
        server.accept()[0].close()
