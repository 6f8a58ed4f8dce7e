"""Runs one scenario for all clients at once, because such scenarios mostly wait for TTLs.

The programs in this folder take a lock's name, its TTL, the length of a step of work, and the path of a file. Each
waits for the lock, prints ``held TOKEN``, and works until the file exists. It then releases the lock and prints
``released``. It prints ``lost`` as soon as its client reports a loss. With ``BLOCK=1``, the first step starts with the
grant, and Ruby's steps keep the GVL.

``ONLY_CLIENTS=go,java`` limits the scenarios to those languages.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
import traceback
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster
from tests.support.optional import needs
from tests.support.polling import wait_until

from ..scenario import CLIENTS, PATIENCE_S, Program, build_go, php_curl, state

HERE = Path(__file__).parent
NEEDS_ALL_LANGUAGES = needs("go", "javac", "node", "php", php_curl, "ruby", "curl")
TTL_S = 10
LEASE_S_MAX = 2 * TTL_S
"""The longest time for which a lock stays held without its client."""


@dataclass(frozen=True)
class Client:
    name: str
    command: Sequence[str | Path]
    folder: Path

    @property
    def has_default_options(self) -> bool:
        return " " not in self.name


def build(folder: Path, sources: Path = CLIENTS) -> list[Client]:
    """Put the programs beside copies of their clients, and compile them."""
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xlog:disable"]
    limited = ["env", "LIMIT_STEPS=1"]
    commands = {
        "go": ["env", "GOMAXPROCS=2", folder / "program"],
        "java": [*java, "-cp", folder, "Worker"],
        "javascript": ["node", folder / "worker.mjs"],
        "javascript with mayBlock false": ["env", "MAY_BLOCK=false", "node", folder / "worker.mjs"],
        "javascript with maxStepMs": [*limited, "node", folder / "worker.mjs"],
        "php": ["php", folder / "worker.php"],
        "php without a helper": [*limited, "NO_HELPER=1", "php", folder / "worker.php"],
        "ruby": ["ruby", folder / "worker.rb"],
        "ruby with max_step": [*limited, "ruby", folder / "worker.rb"],
        "shell": ["sh", folder / "worker.sh"],
    }
    if only := os.environ.get("ONLY_CLIENTS"):
        commands = {name: command for name, command in commands.items() if name.split()[0] in only.split(",")}
    assert commands, f"ONLY_CLIENTS must be a list of languages, got {only!r}"
    for file in (*HERE.glob("worker.*"), *sources.glob("*/[Hh]oldfast.*")):
        if file.suffix in (".mjs", ".php", ".rb", ".sh"):
            shutil.copy(file, folder)
    if "go" in commands:
        build_go((HERE / "worker.go").read_text(), folder, sources / "go" / "holdfast.go")
    if "java" in commands:
        sources = [sources / "java" / "Holdfast.java", HERE / "Worker.java"]
        subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-d", folder, *sources], check=True)
    subprocess.run(["chmod", "-R", "a+rX", folder], check=True)  # Some scenarios run them as another user.
    return [Client(name, command, folder) for name, command in commands.items()]


def for_each(clients: Sequence[Client], scenario: Callable[[Client], object]) -> None:
    """Run the scenario for all clients concurrently, and fail with a line for each client that has failed."""
    with ThreadPoolExecutor(len(clients) or 1) as pool:
        runs = {client.name: pool.submit(scenario, client) for client in clients}
    errors = {name: error for name, run in runs.items() if (error := run.exception())}
    for name, error in errors.items():
        print(f"{name}:", *traceback.format_exception(error))
    if errors:
        pytest.fail("\n".join(f"[{name}] {error!r}" for name, error in errors.items()), pytrace=False)


def error_of(client: Client, cluster: LocalCluster, url: str | None, **variables: str) -> str:
    """Return the output of a program that must fail at once, although it would wait for ten minutes."""
    environment = {**os.environ, **cluster.environment, "HOLDFAST_HTTP_URL": url, **variables}
    done = subprocess.run(
        [*client.command, f"refused/{client.name}", str(TTL_S), "0", client.folder],
        env={name: value for name, value in environment.items() if value is not None},
        input="", capture_output=True, text=True, timeout=PATIENCE_S, check=False,
    )  # fmt: skip
    assert done.returncode != 0, "the program has succeeded"
    return done.stdout + done.stderr


class Worker(Program):
    """A client's program, by default with a lock of its own."""

    def __init__(
        self,
        client: Client,
        cluster: LocalCluster,
        url: str = "",
        *,
        name: str = "",
        step_s: float = 0.05,
        prefix: Sequence[str | Path] = (),
        **variables: str,
    ) -> None:
        self._cluster = cluster
        self._id = uuid.uuid4().hex
        self._finish = client.folder / self._id
        self.name = name or f"{client.name}/{self._id}"
        command = [*prefix, *client.command, self.name, TTL_S, step_s, self._finish]
        super().__init__(list(map(str, command)), cluster, url, subprocess.PIPE, WORKER_ID=self._id, **variables)

    def await_grant(self) -> None:
        line = self.said()
        assert line.startswith("held "), f"expected a grant, got {line!r}"
        self._granted_at = time.monotonic()

    def is_held(self) -> bool:
        return bool(state(self._cluster, self.name)["held"])

    def keeps_lock(self, seconds: float) -> None:
        """Check for so long that the lock stays held, and that the program goes on working."""
        end = time.monotonic() + seconds
        while (left_s := end - time.monotonic()) > 0:
            time.sleep(min(left_s, 0.5))
            age = f"{time.monotonic() - self._granted_at:.1f} s after the grant"
            assert not self.has_said_more(), f"the program said {self.said()!r} {age}"
            assert self.is_held(), f"the lock was free {age}, while the program worked on"

    def releases(self) -> None:
        """End the work, and check that the lock is free long before it could expire."""
        self._finish.touch()
        self.process.stdin.close()
        line = self.said()
        assert line == "released", f"expected a release, got {line!r}"
        wait_until(lambda: not self.is_held(), "the release to free the lock", 2, interval_s=0.1)

    def signal_all(self, number: int) -> None:
        """Signal the program and its descendants, including those in other sessions and those that start meanwhile."""
        signalled: set[int] = set()
        while pids := set(self._pids()) - signalled:
            for pid in sorted(pids):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            signalled |= pids

    def _pids(self) -> Iterator[int]:
        for file in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if f"WORKER_ID={self._id}".encode() in file.read_bytes():
                    yield int(file.parent.name)

    def __exit__(self, *error: object) -> None:
        self.signal_all(signal.SIGKILL)
        super().__exit__(*error)
