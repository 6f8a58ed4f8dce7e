"""Hosts whose links can be cut in one or both directions, slowed down or made lossy. This requires Linux and root.

Each host is a network namespace. A link is cut at the sender with a blackhole route, so that each direction can fail
separately. A token bucket (tc tbf) slows a link by delaying packets and dropping those that would wait too long. An
nftables rule drops packets at random.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from typing import Protocol

from loadtests.harness.relays import HUB

OWN = os.getpid() % 100_000
"""A number that is included in link names, so that two test processes do not collide."""
_PREFIX = f"10.213.{OWN % 250}"
_BRIDGE = f"hf{OWN}b"
_TOOLS = ("ip", "tc", "nft")


PORT = 7001
"""The port on which each host's server listens."""


class Links(Protocol):
    """A set of numbered hosts whose links can be faulted. Host 0 is the hub, on which this process runs."""

    def make(self) -> None: ...

    def unmake(self) -> None:
        """Tear down the hosts and links. It is safe to call this twice."""

    def listen(self, host: int) -> str:
        """Return the HOST:PORT on which the host's server must listen."""

    def reach(self, host: int) -> str:
        """Return the HOST:PORT at which other hosts reach the host's server."""

    def add_port(self, host: int) -> tuple[str, str]:
        """Return the addresses on which one more server of the host must listen, and at which it is reached."""

    def prefix(self, host: int) -> list[str]:
        """Return the prefix that makes a command line run on the host."""

    def cut(self, source: int, target: int) -> None:
        """Drop everything that ``source`` sends to ``target`` from now on."""

    def mend(self, source: int, target: int) -> None: ...

    def slow(self, host: int, rate_kbit: int = 400) -> None:
        """Limit the rate at which the host sends."""

    def quicken(self, host: int) -> None: ...

    def lose(self, host: int, percent: int) -> None:
        """Randomly drop ``percent`` percent of the packets that the host sends."""

    def keep(self, host: int) -> None: ...


def missing() -> str:
    """Return why this process cannot create namespaces and faulty links, or an empty string if it can."""
    if os.geteuid() != 0:
        return "needs root"
    absent = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if absent:
        return f"needs {', '.join(absent)}"
    tried = Network(1)
    try:
        tried.make()
        tried.slow(1)
        tried.lose(1, 10)
    except subprocess.CalledProcessError as error:
        return f"{' '.join(error.cmd)}: {error.stderr.decode().strip()}"
    finally:
        tried.unmake()
    return ""


class Network:
    """Hosts 1 to ``count`` and the hub, connected by one bridge. A process can have only one network at a time."""

    def __init__(self, count: int) -> None:
        self._hosts = range(1, count + 1)
        self._ports = itertools.count(PORT + 1)

    def make(self) -> None:
        self.unmake()
        try:
            self._make()
        except BaseException:
            self.unmake()
            raise

    def address(self, host: int) -> str:
        return f"{_PREFIX}.{host or 254}"

    def listen(self, host: int) -> str:
        return f"{self.address(host)}:{PORT}"

    def reach(self, host: int) -> str:
        return self.listen(host)

    def add_port(self, host: int) -> tuple[str, str]:
        address = f"{self.address(host)}:{next(self._ports)}"
        return address, address

    def prefix(self, host: int) -> list[str]:
        return [] if host == HUB else ["ip", "netns", "exec", _space(host)]

    def cut(self, source: int, target: int) -> None:
        self._run(source, "ip", "route", "replace", "blackhole", f"{self.address(target)}/32")

    def mend(self, source: int, target: int) -> None:
        self._run(source, "ip", "route", "del", "blackhole", f"{self.address(target)}/32")

    def slow(self, host: int, rate_kbit: int = 400, wait_max_ms: int = 250) -> None:
        """Limit the host's sending rate, and drop packets that would be delayed by more than ``wait_max_ms``."""
        bucket = ["tbf", "rate", f"{rate_kbit}kbit", "burst", "8kb", "latency", f"{wait_max_ms}ms"]
        self._run(host, "tc", "qdisc", "replace", "dev", _inside(host), "root", *bucket)

    def quicken(self, host: int) -> None:
        self._run(host, "tc", "qdisc", "del", "dev", _inside(host), "root")

    def lose(self, host: int, percent: int) -> None:
        rule = f"numgen random mod 100 < {percent} drop"
        chain = "type filter hook output priority 0;"
        table = (
            f'add table inet chaos; add chain inet chaos out {{ {chain} }}; add rule inet chaos out oifname != "lo" '
        )
        self._run(host, "nft", table + rule)

    def isolate(self, host: int) -> None:
        """Drop all packets from and to the host until ``keep``. Unlike ``cut``, this gives its peers no error."""
        self._run(host, "nft", "add table inet chaos")
        for hook in ("input", "output"):
            self._run(
                host, "nft", f"add chain inet chaos {hook} {{ type filter hook {hook} priority 0; policy drop; }}"
            )

    def keep(self, host: int) -> None:
        self._run(host, "nft", "delete table inet chaos")

    def _run(self, host: int, *command: str) -> None:
        _run(*self.prefix(host), *command)

    def _make(self) -> None:
        _run("ip", "link", "add", _BRIDGE, "type", "bridge")
        _run("ip", "addr", "add", f"{self.address(HUB)}/24", "dev", _BRIDGE)
        _run("ip", "link", "set", _BRIDGE, "up")
        for host in self._hosts:
            name, inside, outside = _space(host), _inside(host), _outside(host)
            _run("ip", "netns", "add", name)
            _run("ip", "link", "add", outside, "type", "veth", "peer", "name", inside)
            _run("ip", "link", "set", inside, "netns", name)
            _run("ip", "link", "set", outside, "master", _BRIDGE, "up")
            _run("ip", "-n", name, "addr", "add", f"{self.address(host)}/24", "dev", inside)
            _run("ip", "-n", name, "link", "set", inside, "up")
            _run("ip", "-n", name, "link", "set", "lo", "up")

    def unmake(self) -> None:
        """Tear down the network, including leftovers of a killed process with the same id. It is safe to call this
        twice."""
        for host in self._hosts:
            _run("ip", "route", "del", "blackhole", f"{self.address(host)}/32", check=False)
            _run("ip", "netns", "del", _space(host), check=False)
            _run("ip", "link", "del", _outside(host), check=False)
        _run("ip", "link", "del", _BRIDGE, check=False)


def _space(host: int) -> str:
    return f"hf{OWN}-{host}"


def _inside(host: int) -> str:
    return f"hf{OWN}i{host}"


def _outside(host: int) -> str:
    return f"hf{OWN}o{host}"


def _run(*command: str, check: bool = True) -> None:
    subprocess.run(command, check=check, capture_output=True)
