"""Runs programs that use the clients, and inspects their locks."""

from __future__ import annotations

import json
import os
import queue
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

from holdfast.cluster import LocalCluster
from holdfast.cluster.server_process import ServerProcess
from tests.support.polling import wait_until
from tests.system.released.checkout import check_out, environment_of

from .gateway import Gateway

CLIENTS = Path(__file__).parents[3] / "clientsdk" / "languages"
PATIENCE_S = 30.0
"""The longest wait for something that should happen at once. Locks that must not expire have a longer TTL."""


def php_curl() -> str:
    found = subprocess.run(["php", "-r", "exit((int) !extension_loaded('curl'));"], check=False)
    return "PHP has no curl extension" if found.returncode else ""


def build_go(
    source: str,
    folder: Path,
    client: Path = CLIENTS / "go" / "holdfast.go",
    flags: Sequence[str] = (),
    *,
    with_recipes: bool = False,
) -> Path:
    """Compile a program, by default with ``holdfast.go`` alone as a user may copy it, and return its executable."""
    (folder / "holdfast").mkdir()
    shutil.copy(client, folder / "holdfast")
    if with_recipes:
        shutil.copy(client.with_name("recipes.go"), folder / "holdfast")
    (folder / "program.go").write_text(source)
    (folder / "go.mod").write_text("module example\n\ngo 1.19\n")
    subprocess.run(["go", "build", *flags, "-o", "program", "."], cwd=folder, check=True)
    return folder / "program"


@contextmanager
def released_cluster_of(commit: str, folder: Path) -> Iterator[SimpleNamespace]:
    """Run a cluster of an earlier release."""
    tree = check_out(commit, folder)
    script = """
import json, sys
from holdfast.cluster import LocalCluster, Shape
with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
    print(json.dumps([cluster.url, cluster.http_url, cluster.api_key, cluster.environment]), flush=True)
    sys.stdin.read()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], env=environment_of(tree), cwd=tree, **pipes) as process:
        url, http_url, api_key, environment = json.loads(process.stdout.readline())
        yield SimpleNamespace(url=url, http_url=http_url, api_key=api_key, environment=environment)


@contextmanager
def another_router(cluster: LocalCluster) -> Iterator[tuple[ServerProcess, str]]:
    """Run a router, and yield its process and its URL."""
    arguments = ["holdfast_router", "--formation", str(cluster.formation)]
    arguments += ["--http", "127.0.0.1:0", "--listen", "127.0.0.1:0"]
    router = ServerProcess("another router", arguments, cluster.directory / "other-routers.log", cluster.guardian)
    router.start()
    try:
        yield router, f"http://{router.await_listening(time.monotonic() + PATIENCE_S)['http']}"
    finally:
        router.kill()


def state(cluster: LocalCluster, name: str) -> dict[str, Any]:
    return _asked(cluster, f"/v1/locks/{quote(name, safe='')}")


def await_free(cluster: LocalCluster, name: str) -> None:
    wait_until(lambda: not state(cluster, name)["held"], f"{name} to be free", PATIENCE_S)


def break_lock(cluster: LocalCluster, name: str) -> None:
    _asked(cluster, f"/v1/locks/{quote(name, safe='')}/break", b"{}")


class Program:
    """A program that runs with the cluster's environment variables, and is killed with its children at the end."""

    gateway: Gateway | None = None
    """The proxy through which all programs reach their plain URLs, if ``BEHIND_HTTP2`` is set."""

    def __init__(
        self,
        command: Sequence[str],
        cluster: LocalCluster,
        http_url: str = "",
        stdin: int = subprocess.DEVNULL,
        **variables: str,
    ) -> None:
        environment = {**os.environ, **cluster.environment, **variables}
        if http_url:
            environment["HOLDFAST_HTTP_URL"] = http_url
        if self.gateway and "http://" in (urls := environment.get("HOLDFAST_HTTP_URL", "")):
            environment |= self.gateway.trust() | {"HOLDFAST_HTTP_URL": self.gateway.in_front_of(urls)}
        self.process = subprocess.Popen(
            command, env=environment, stdin=stdin, stdout=subprocess.PIPE, text=True,
            start_new_session=True,
        )  # fmt: skip
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self._lines.put(line.strip())
        self._lines.put("(the end)")

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin, flush=True)

    def said(self, timeout_s: float = PATIENCE_S) -> str:
        """Return the program's next line of output."""
        try:
            return self._lines.get(timeout=timeout_s)
        except queue.Empty:
            raise AssertionError(f"nothing was said for {timeout_s} s") from None

    def has_said_more(self) -> bool:
        """Return whether a line, or the end of the output, is waiting to be read."""
        return not self._lines.empty()

    def token(self) -> int:
        """Read the program's ``held TOKEN`` line and return the token."""
        word, token = self.said().split()
        assert word == "held"
        return int(token)

    def __enter__(self) -> Program:
        return self

    def __exit__(self, *error: object) -> None:
        try:
            os.killpg(self.process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass  # it has ended, as it should
        self.process.wait()
        self._reader.join()
        if self.process.stdin is not None:
            self.process.stdin.close()


def _asked(cluster: LocalCluster, path: str, body: bytes | None = None) -> dict[str, Any]:
    headers = {"Authorization": f"Bearer {cluster.api_key}", "Content-Type": "application/json"}
    with urlopen(Request(cluster.http_url + path, body, headers), timeout=5) as answer:
        found: dict[str, Any] = json.load(answer)
        return found
