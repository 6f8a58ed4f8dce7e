"""Sends generated sequences to a real Redis and to a router, and compares the replies.

``python -m tests.router.resp.replay --seeds 1000`` starts both servers and runs many seeds.
"""

from __future__ import annotations

import argparse
import socket
import sys
import tempfile
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from urllib.parse import urlsplit

from holdfast.cluster import LocalCluster, Shape
from tests.support.redis_server import RedisServer

from .raw_client import packed
from .sequences import Sequence

STEPS = 40
PIPELINED = 10
"""The length of a pipeline. A command's deadline counts from its arrival, so a busy machine would fail longer ones."""


class Connection:
    """A client that keeps the type of every reply, which client libraries hide."""

    def __init__(self, url, protocol):
        parts = urlsplit(url)
        self.socket = socket.create_connection((parts.hostname, parts.port), timeout=60)
        self.file = self.socket.makefile("rb")
        (hello,) = self.run([[b"HELLO", b"%d" % protocol, b"AUTH", b"default", parts.password.encode()]])
        assert hello[0] == (b"%" if protocol == 3 else b"*"), hello

    def close(self):
        self.file.close()
        self.socket.close()

    def run(self, commands, replies_each=1):
        """Send commands as one pipeline, and return their replies as pairs of type and content."""
        self.socket.sendall(b"".join(packed(*command) for command in commands))
        return [self._read() for _ in commands * replies_each]

    def scan(self, *options):
        """Return the keys of a complete scan, in the form of a reply to ``KEYS``."""
        cursor, keys = b"0", set()
        while True:
            ((_, ((_, cursor), (_, page))),) = self.run([[b"SCAN", cursor, *options]])
            keys.update(page)
            if cursor == b"0":
                return b"*", sorted(keys)

    def _read(self):
        line = self.file.readline()
        assert line.endswith(b"\r\n"), f"the connection ended with {line!r}"
        kind, content = line[:1], line[1:-2]
        if kind == b":":
            return kind, int(content)
        if kind in b"$=" and content != b"-1":
            return kind, self.file.read(int(content) + 2)[:-2]
        if kind in b"*~%>" and content != b"-1":
            return kind, [self._read() for _ in range(int(content) * (2 if kind == b"%" else 1))]
        return kind, content


def is_same(expected, got):
    """Return whether two replies are equal. Large integers are remaining TTLs, which may differ by a few minutes."""
    (kind, content), (other_kind, other) = expected, got
    if kind != other_kind or type(content) is not type(other):
        return False
    if isinstance(content, list):
        return len(content) == len(other) and all(map(is_same, content, other))
    return content == other or (kind == b":" and content > 10_000 and abs(content - other) < content / 100)


def difference(redis_url, holdfast_url, seed, protocol):
    """Run one sequence on both servers, and describe the first reply that differs, if any. Odd seeds are pipelined."""
    sequence = Sequence(seed)
    commands, size = sequence.commands(STEPS), PIPELINED if seed % 2 else 1
    scan = ["MATCH", sequence.pattern() + "*", "COUNT", sequence.choice((1, 100))]
    replies = []
    for url in (redis_url, holdfast_url):
        with closing(Connection(url, protocol)) as connection:
            pipelines = [connection.run(commands[at : at + size]) for at in range(0, len(commands), size)]
            replies.append([*chain(*pipelines), connection.scan(*scan)])
    commands.append(["SCAN", "...", *scan])
    for number, (command, expected, got) in enumerate(zip(commands, *replies, strict=True)):
        if command[0] == b"KEYS" and expected[0] == got[0] == b"*":
            expected[1].sort()
            got[1].sort()
        if not is_same(expected, got):
            recent = "".join(f"  {each}\n" for each in commands[max(number - 8, 0) : number + 1])
            return f"seed {seed}, RESP{protocol}, command {number}:\n{recent}Redis:    {expected}\nHoldfast: {got}"
    return None


@contextmanager
def servers(directory):
    """Start a Redis and a cluster, and yield their URLs."""
    redis = RedisServer(directory, password="reference")
    try:
        with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
            yield redis.url, cluster.resp_url
    finally:
        redis.kill()


def main():
    parser = argparse.ArgumentParser(description="Compare the replies of Holdfast and Redis to generated commands.")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1000, help="the number of seeds, each run in RESP2 and RESP3")
    arguments = parser.parse_args()
    failures = 0
    with tempfile.TemporaryDirectory() as directory, servers(Path(directory)) as urls:
        for seed in range(arguments.first, arguments.first + arguments.seeds):
            if found := difference(*urls, seed, 2) or difference(*urls, seed, 3):
                failures += 1
                print(found, end="\n\n", flush=True)
    print(f"{failures} of {arguments.seeds} seeds differ")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
