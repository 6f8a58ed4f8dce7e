"""A real PostgreSQL server, and ``psql`` sessions whose transactions a test can interleave."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from tests.support.optional import needs
from tests.support.ports import free_addresses

START_S_MAX = 30.0
SETTINGS = ("listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off", "shared_buffers=16MB")


def program(name: str) -> str | None:
    """Return the path of a program of the newest installed PostgreSQL. Debian does not put these on PATH."""
    versions = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), key=lambda path: float(path.parts[-3]))
    return str(versions[-1]) if versions else shutil.which(name)


def _why_no_postgresql() -> str:
    return "" if program("initdb") and program("psql") else "PostgreSQL is not installed: apt install postgresql"


needs_postgresql = needs(_why_no_postgresql)


class Refused(Exception):
    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Session:
    """One ``psql`` connection."""

    def __init__(self, url: str) -> None:
        command = [program("psql") or "psql", "-XAtq", "-v", "VERBOSITY=verbose", url]
        self._psql = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def __call__(self, sql: str) -> str:
        self.send(sql)
        return self.answer()

    def send(self, sql: str) -> None:
        assert self._psql.stdin is not None
        self._psql.stdin.write(f"{sql};\n\\echo answered\n")
        self._psql.stdin.flush()

    def answer(self) -> str:
        assert self._psql.stdout is not None
        text = ""
        while not text.endswith("answered\n"):
            line = self._psql.stdout.readline()
            assert line, f"psql has ended: {text}"
            text += line
        if error := re.search(r"^ERROR:  (\w{5}): (.*)", text, re.MULTILINE):
            raise Refused(error[1], error[2])
        return text.removesuffix("answered\n").strip()

    def close(self) -> None:
        self._psql.communicate(timeout=10)


def await_that_one_waits(control: Session) -> None:
    """Wait until some session is blocked on a lock of another transaction."""
    give_up = time.monotonic() + 20
    while control("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'") == "0":
        assert time.monotonic() < give_up
        time.sleep(0.002)


class PostgreSQLServer:
    def __init__(self) -> None:
        address = free_addresses(1)[0]
        port = address.partition(":")[2]
        self.url = f"postgresql://holdfast@{address}/postgres"
        self.environment = {"PGHOST": "127.0.0.1", "PGPORT": port, "PGUSER": "holdfast", "PGDATABASE": "postgres"}
        # It refuses to be root; Debian's package has made it a user, who has to reach its directory.
        user = "postgres" if os.geteuid() == 0 else None
        self._directory = tempfile.TemporaryDirectory(prefix="holdfast-postgresql-")
        data = self._directory.name
        if user:
            shutil.chown(data, user)
        made = subprocess.run(
            [program("initdb") or "initdb", "--auth=trust", "--username=holdfast", "--no-sync", f"--pgdata={data}"],
            user=user, cwd=data, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert made.returncode == 0, made.stderr
        settings = [word for setting in SETTINGS for word in ("-c", setting)]
        self._process = subprocess.Popen(
            [program("postgres") or "postgres", "-D", data, "-p", port, *settings],
            user=user, cwd=data, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        give_up = time.monotonic() + START_S_MAX
        while subprocess.run([program("pg_isready") or "pg_isready", "-q", "-d", self.url], check=False).returncode:
            assert self._process.poll() is None, "PostgreSQL has ended"
            assert time.monotonic() < give_up, "PostgreSQL does not answer"
            time.sleep(0.05)

    def stop(self) -> None:
        self._process.send_signal(signal.SIGINT)  # without waiting for its clients
        self._process.wait(20)
        self._directory.cleanup()
