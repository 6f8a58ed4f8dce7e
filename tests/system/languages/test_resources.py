"""A healthy holder keeps its lock while something that a resume may need is missing for a moment."""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import struct
import subprocess
import sys
import threading
import time

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until

from .proxy import HoldProxy
from .workers import LEASE_S_MAX, NEEDS_ALL_LANGUAGES, TTL_S, Worker, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES]

SETTLING_S = 1.5
"""The time from the grant to the outage, in which a client opens its first stream."""
OUTAGE_S = 0.75 * TTL_S
"""An outage of this length includes the regular resume, which comes two thirds of the TTL after the grant."""
NOTICE_S = 0.5
"""The time for a program to end its step and print a loss that its client has reported."""
THREADS_MAX = 100
_numbers = itertools.count()


def root() -> str:
    return "" if os.geteuid() == 0 else "only root can run programs as another user, or serve port 53"


def mount_namespaces() -> str:
    done = subprocess.run(["unshare", "--mount", "true"], capture_output=True, text=True, check=False)
    return f"private mounts are not available: {done.stderr}" if done.returncode else ""


def assert_survives(worker, outage, outage_s=OUTAGE_S):
    worker.await_grant()
    worker.keeps_lock(SETTLING_S)
    with outage:
        worker.keeps_lock(outage_s)
    worker.keeps_lock(LEASE_S_MAX - SETTLING_S - outage_s)
    worker.releases()


def test_holder_that_works_in_steps_of_a_quarter_of_the_ttl_keeps_its_lock(clients, cluster):
    def scenario(client):
        with Worker(client, cluster, step_s=TTL_S / 4) as worker:
            worker.await_grant()
            worker.keeps_lock(3 * TTL_S)
            worker.releases()

    for_each(clients, scenario)


class NameServer:
    """Resolves every name to 127.0.0.1, on a loopback address of its own. Unlike a patch, it serves other processes."""

    def __init__(self):
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.settimeout(0.2)
        self.address = f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}.{1 + next(_numbers) % 254}"
        self._socket.bind((self.address, 53))
        self._is_silent = self._is_closed = False
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self):
        self._is_closed = True
        self._thread.join()
        self._socket.close()

    @contextlib.contextmanager
    def silent(self):
        self._is_silent = True
        yield
        self._is_silent = False

    def _serve(self):
        while not self._is_closed:
            with contextlib.suppress(TimeoutError):
                query, peer = self._socket.recvfrom(512)
                question = query[12 : query.index(b"\0", 12) + 5]
                wants_ipv4 = question[-4:-2] == b"\0\1"
                head = query[:2] + struct.pack("!5H", 0x8180, 1, wants_ipv4, 0, 0)
                answer = struct.pack("!3HIH4B", 0xC00C, 1, 1, 5, 4, 127, 0, 0, 1) if wants_ipv4 else b""
                if not self._is_silent:
                    self._socket.sendto(head + question + answer, peer)


@needs(root, "unshare", "mount", mount_namespaces)
def test_holder_keeps_its_lock_while_the_first_of_two_name_servers_is_silent(clients, cluster, tmp_path):
    def scenario(client):
        with contextlib.closing(NameServer()) as first, contextlib.closing(NameServer()) as second:
            settings = tmp_path / client.name
            settings.write_text(f"nameserver {first.address}\nnameserver {second.address}\n")
            prefix = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', settings]
            url = cluster.http_url.replace("127.0.0.1", "locks.test")
            with Worker(client, cluster, url, prefix=prefix) as worker:
                assert_survives(worker, first.silent(), LEASE_S_MAX - SETTLING_S)

    for_each(clients, scenario)


FILLER = """
import os, sys, threading
for _ in range(int(sys.argv[2])):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
input("ready\\n")
os.setuid(int(sys.argv[1]))
input("full\\n")
"""
"""A program that uses up a user's threads. It starts them as root, so that it can later hand all over at once."""


class LimitedUser:
    """A user without other processes. The limit on threads counts all threads and processes of a user, except root."""

    def __init__(self):
        user = 20_000 + (os.getpid() * 64 + next(_numbers)) % 40_000
        switch = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        self.prefix = ["env", "--chdir=/", "TMPDIR=/tmp", "prlimit", f"--nproc={THREADS_MAX}", *switch]
        command = [sys.executable, "-IS", "-c", FILLER, str(user), str(THREADS_MAX)]
        self._filler = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        assert self._filler.stdout.readline() == b"ready\n"

    def close(self):
        with self._filler:
            self._filler.kill()

    @contextlib.contextmanager
    def without_new_threads(self):
        self._filler.stdin.write(b"\n")
        assert self._filler.stdout.readline() == b"full\n"
        probe = subprocess.run([*self.prefix, "sh", "-c", "true & wait"], capture_output=True, check=False)
        assert probe.returncode != 0, "the limit on threads has no effect"
        yield
        self.close()


@needs(root, "prlimit", "setpriv")
def test_holder_keeps_its_lock_through_a_moment_without_new_threads_or_processes(clients, cluster):
    def scenario(client):
        with contextlib.closing(LimitedUser()) as user, Worker(client, cluster, prefix=user.prefix) as worker:
            assert_survives(worker, user.without_new_threads())

    for_each(clients, scenario)


@needs(root, "prlimit", "setpriv")
@pytest.mark.parametrize("delay_s", [0, SETTLING_S], ids=["before the first stream", "later"])
def test_holder_that_never_gets_new_threads_again_keeps_its_lock_or_stops_in_time(clients, cluster, delay_s):
    def scenario(client):
        with contextlib.closing(LimitedUser()) as user, Worker(client, cluster, prefix=user.prefix) as worker:
            worker.await_grant()
            worker.keeps_lock(delay_s)
            with user.without_new_threads():
                end = time.monotonic() + LEASE_S_MAX
                while time.monotonic() < end and worker.is_held() and not worker.has_said_more():
                    time.sleep(0.2)
                if not worker.is_held():
                    wait_until(worker.has_said_more, "the program to stop, as its lock was free", NOTICE_S)
                if worker.has_said_more():
                    assert worker.said() in ("lost", "(the end)")

    for_each(clients, scenario)


class FullProxy(HoldProxy):
    """A proxy at its limit on connections. It serves those that it has, and closes or ignores new ones."""

    _admitted = None

    @contextlib.contextmanager
    def full(self, treatment):
        self._treatment, self._admitted = treatment, set(self.connections)
        yield
        self._admitted = None

    def should_cut(self, connection, data, *, is_request):
        admitted = self._admitted
        if admitted is None or connection in admitted:
            return False
        connection.passes_requests = False
        return self._treatment == "closed"


@pytest.mark.parametrize("treatment", ["closed", "ignored"])
def test_holder_keeps_its_lock_through_a_moment_without_new_connections(clients, cluster, treatment):
    def scenario(client):
        with FullProxy(cluster.http_url) as proxy, Worker(client, cluster, proxy.url) as worker:
            assert_survives(worker, proxy.full(treatment))

    for_each(clients, scenario)
