"""Tests that the link and clock faults have their intended effects."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from .cluster import DRIFTING, JUMPING, ChaosCluster, libfaketime
from .events import now
from .faults import Need
from .machine import needs
from .network import HUB, Network

DATAGRAMS = 400
DATAGRAM_BYTES = 500
HOST = 1
SENDER = """
import socket, sys, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for number in range(int(sys.argv[3])):
    try:
        out.sendto(bytes(int(sys.argv[4])), (sys.argv[1], int(sys.argv[2])))
    except OSError:
        pass  # the sender may be told that a link is cut
    time.sleep(0.0005)
"""


@pytest.fixture
def network() -> Iterator[Network]:
    network = Network(1)
    network.make()
    yield network
    network.unmake()


def _arrive(network: Network) -> tuple[int, float]:
    """Return how many of the host's datagrams reach the hub, and for how long they keep arriving after the last is
    sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind((network.address(HUB), 0))
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 22)
        address, port = receiver.getsockname()
        words = [address, str(port), str(DATAGRAMS), str(DATAGRAM_BYTES)]
        subprocess.run([*network.prefix(HOST), sys.executable, "-c", SENDER, *words], check=True)
        sent = latest = now()
        receiver.settimeout(0.5)
        count = 0
        try:
            while count < DATAGRAMS:
                receiver.recv(DATAGRAM_BYTES)
                latest, count = now(), count + 1
        except TimeoutError:
            pass
        return count, latest - sent


@needs(Need.NETWORK)
def test_links_can_be_cut_and_restored_and_can_lose_or_delay_packets(network: Network) -> None:
    assert _arrive(network)[0] == DATAGRAMS
    network.cut(HOST, HUB)
    assert _arrive(network)[0] == 0
    network.mend(HOST, HUB)
    network.lose(HOST, 50)
    assert DATAGRAMS * 0.3 < _arrive(network)[0] < DATAGRAMS * 0.7
    network.keep(HOST)
    network.slow(HOST, rate_kbit=160, wait_max_ms=400)  # Even a stalled sender is faster than this.
    arrived, late_s = _arrive(network)
    assert 0 < arrived < DATAGRAMS
    assert late_s > 0.2
    network.quicken(HOST)
    assert _arrive(network)[0] == DATAGRAMS


@needs(Need.CLOCKS)
@pytest.mark.parametrize("host", [DRIFTING, JUMPING])
def test_syncs_are_delayed_on_a_host_with_a_faulty_clock(tmp_path: Path, host: int) -> None:
    cluster = ChaosCluster(tmp_path / "cluster", clocks=libfaketime(), slow_disks=True)
    cluster.turn_clock("+1000000")
    cluster.delay_syncs(host, 0.1)
    (tmp_path / "syncs.py").write_text(
        "import os, time\nfile, began = os.open(__file__, os.O_RDWR), time.monotonic()\n"
        "os.fsync(file)\nos.fdatasync(file)\nprint(time.monotonic() - began)"
    )
    command = ["env", f"PYTHONPATH={tmp_path}", *cluster.node_prefix(host), sys.executable, "-m", "syncs"]
    assert float(subprocess.check_output(command)) > 0.19


@needs(Need.CLOCKS)
def test_clock_faults_speed_up_one_node_and_offset_another(tmp_path: Path) -> None:
    cluster = ChaosCluster(tmp_path / "cluster", clocks=libfaketime())
    cluster.turn_clock("+1000000")
    show = [sys.executable, "-c", "import time; print(time.time(), time.monotonic())"]
    wall, monotonic = map(float, subprocess.check_output([*cluster.node_prefix(JUMPING), *show]).split())
    assert abs(wall - time.time() - 1_000_000) < 10
    assert abs(monotonic - time.monotonic()) < 10
    with subprocess.Popen(
        [*cluster.node_prefix(DRIFTING), sys.executable, "-uc", "import time\nwhile input(): print(time.monotonic())"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as fast:  # fmt: skip

        def ask() -> float:
            assert fast.stdin is not None
            assert fast.stdout is not None
            fast.stdin.write("?\n")
            fast.stdin.flush()
            return float(fast.stdout.readline())

        first, since = ask(), now()
        # What it gains adds up, 3 ms per second; how long it takes to answer does not.
        while ask() - first <= now() - since + 0.02:
            assert now() - since < 60
            time.sleep(0.2)
        fast.kill()
