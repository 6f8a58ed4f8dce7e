"""Debian hosts with real systemd and an operator's machine, in private namespaces of this machine."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.polling import wait_until
from tests.system.integration.examples import BIN

from .debian import DEBIAN, OFFLINE_PIP

HOSTS = (1, 2, 3)
SPARE = 4
"""A host that the manual's loops leave out."""
COMMAND_TIMEOUT_S = 600

# Stands in for ssh. The one child of systemd-nspawn is the host's systemd.
SSH = f"""#!/bin/sh
name=${{1#root@}} && shift
init=$(pgrep -x systemd -P "$(cat "/run/${{name%.example}}.pid")") &&
    exec nsenter --target "$init" --all env -i PATH=/usr/sbin:/usr/bin {OFFLINE_PIP} sh -c "$*"
"""

NETWORK = """
mount -t tmpfs none /run
ip link set lo up && ip link add br0 address 02:00:00:00:00:01 type bridge
ip link set br0 up && ip addr add 10.77.0.1/24 dev br0
echo 127.0.0.1 localhost >/run/hosts
for n in 1 2 3 4; do
    ip netns add h$n && ip link add h$n type veth peer name eth0 netns h$n && ip link set h$n master br0 up
    ip -n h$n addr add 10.77.0.1$n/24 dev eth0 && ip -n h$n link set eth0 up && ip -n h$n link set lo up
    echo 10.77.0.1$n host-$n.example host-$n >>/run/hosts
done
mount --bind /run/hosts /etc/hosts
"""

NSPAWN = "env SYSTEMD_NSPAWN_LOCK=0 systemd-nspawn --register=no --keep-unit --link-journal=no --resolv-conf=off"


class Site:
    """Runs commands on the operator's machine, which has this checkout's ``holdfast``, and on the hosts."""

    def __init__(self, directory: Path, enter: list[str], cgroups: list[Path]) -> None:
        self._directory = directory
        self._enter = enter
        self._cgroups = cgroups
        self._binds = ""
        self.running: set[int] = set()
        """The hosts that are up."""
        self.home = directory / "home"
        """The operator's working directory."""
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        self.environment["PATH"] = f"{directory / 'bin'}:{BIN}:{os.environ['PATH']}:/usr/sbin"

    def start(self, script: str, **options: object) -> subprocess.Popen[str]:
        command = [*self._enter, "sh", "-ec", f"cd {self.home}\n{script}"]
        return subprocess.Popen(command, env=self.environment, text=True, **options)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        command = [*self._enter, "sh", "-ec", f"cd {self.home}\n{script}"]
        return subprocess.run(
            command,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def run(self, script: str) -> str:
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def on(self, host: int, script: str) -> str:
        return self.run(remote(host, script))

    def boot(self, checkout: Path, installation: str, binds: dict[str, Path], hosts: Sequence[int] = HOSTS) -> None:
        """Run ``installation`` in ``checkout`` on a copy of Debian, and boot a copy of the result as each host."""
        self._binds = " ".join(f"--bind {path}:{place}" for place, path in binds.items())
        script = shlex.quote(f"cd /installed\n{installation}")
        self.run(
            f"{self._enter_cgroup('image')} exec {NSPAWN} --directory {self._mount('image', str(DEBIAN))} "
            f"--console=pipe {self._binds} --bind {checkout}:/installed env {OFFLINE_PIP} sh -ec {script}"
        )
        self.run(f"umount {self._directory}/image/root")
        for host in hosts:
            name = f"host-{host}"
            root = self._mount(name, f"{self._directory}/image/upper:{DEBIAN}")
            # Debian resolves a machine's own name to 127.0.1.1.
            self.run(f"echo {name} >{root}/etc/hostname; sed s/10.77.0.1{host}/127.0.1.1/ /etc/hosts >{root}/etc/hosts")
        self.power_on(*hosts)

    def power_on(self, *hosts: int) -> None:
        """Boot these hosts, and wait until systemd has started their services."""
        for host in hosts:
            name, root = f"host-{host}", self._directory / f"host-{host}" / "root"
            self.run(
                f"ip link set h{host} up\n"
                f"({self._enter_cgroup(name)} exec {NSPAWN} --boot --directory {root} --machine {name} {self._binds} "
                f"--network-namespace-path /run/netns/h{host} --console=read-only) >{root}.log 2>&1 &\n"
                f"echo $! >/run/{name}.pid"
            )
            self.running.add(host)
        for host in hosts:
            probe = remote(host, "systemctl is-system-running | grep -Eq 'running|degraded'")
            wait_until(lambda probe=probe: self.attempt(probe).returncode == 0, "systemd", 120, interval_s=0.5)

    def power_off(self, host: int) -> None:
        """Kill all processes of a host at once. Its link fails first, so that no peer learns of a closed connection."""
        nspawn = self.run(f"cat /run/host-{host}.pid").strip()
        self.run(f"ip link set h{host} down; kill -KILL $(pgrep -x systemd -P {nspawn})")
        self.running.remove(host)
        groups = " ".join(f"{tree}/host-{host}" for tree in self._cgroups)
        remove = f"for each in {groups}; do test ! -d $each || find $each -depth -type d -delete; done"
        wait_until(lambda: self.attempt(remove).returncode == 0, "the host's processes to end", 60, interval_s=0.5)

    def _mount(self, name: str, lower: str) -> Path:
        """Mount a writable copy of the layers in ``lower``, and return its root."""
        upper, work, root = (self._directory / name / each for each in ("upper", "work", "root"))
        self.run(f"mkdir -p {upper} {work} {root}")
        self.run(f"mount -t overlay overlay -o lowerdir={lower},upperdir={upper},workdir={work} {root}")
        return root

    def _enter_cgroup(self, name: str) -> str:
        """Return commands that move the shell into a new control group, which each systemd needs for itself."""
        return "".join(f"mkdir {tree}/{name}; echo 0 >{tree}/{name}/cgroup.procs; " for tree in self._cgroups)


def remote(host: int, script: str) -> str:
    """Return the operator's command that runs ``script`` on a host."""
    return f"ssh root@host-{host}.example " + shlex.quote(f"set -e\n{script}")


@contextmanager
def running_site(directory: Path) -> Iterator[Site]:
    """Yield a site without hosts. Its processes and mounts end with its first process, also if the test is killed."""
    for name in ("bin", "home"):
        (directory / name).mkdir(parents=True)
    (directory / "bin" / "ssh").write_text(SSH)
    (directory / "bin" / "ssh").chmod(0o755)
    with ExitStack() as stack:
        stack.callback(subprocess.run, ["rm", "-rf", "--one-file-system", directory], check=True)
        cgroups = [tree / f"holdfast-{os.getpid()}" for tree in _own_cgroups()]
        for cgroup in cgroups:
            cgroup.mkdir()
            stack.callback(subprocess.run, ["find", cgroup, "-depth", "-type", "d", "-delete"], check=True)
        # The shell collects orphans, and ends when its input is closed.
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-c", "echo; cat; :"]
        first = stack.enter_context(subprocess.Popen(unshare, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert first.stdout.readline()
        shell = Path(f"/proc/{first.pid}/task/{first.pid}/children").read_text().strip()
        site = Site(directory, ["nsenter", "--target", shell, "--net", "--mount", "--pid"], cgroups)
        site.run(NETWORK)
        yield site


def _own_cgroups() -> list[Path]:
    """Return this process's control group in each hierarchy that systemd manages."""
    mounts, memberships = (Path("/proc/self", name).read_text() for name in ("mounts", "cgroup"))
    return [
        Path(tree + own)
        for kind, hierarchy in (("cgroup2 ", ""), (r"cgroup \S*name=systemd", "name=systemd"))
        for tree in re.findall(rf"^\S+ (\S+) {kind}", mounts, re.MULTILINE)[:1]
        for own in re.findall(rf"^\d+:{hierarchy}:(.*)$", memberships, re.MULTILINE)
    ]
