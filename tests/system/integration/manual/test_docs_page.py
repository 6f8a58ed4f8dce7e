"""The commands in the walkthrough on the router's ``/docs`` page work when pasted into a shell."""

from __future__ import annotations

import html
import json
import os
import re
import ssl
import subprocess
from collections.abc import Iterator
from typing import IO, Any
from urllib.request import urlopen

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs


@pytest.fixture(params=[False, True], ids=["http", "https"])
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(1, 1, 1), tls=request.param) as cluster:
        yield cluster


@pytest.fixture
def shell(cluster: LocalCluster) -> Iterator[subprocess.Popen[str]]:
    trust = {"CURL_CA_BUNDLE": str(cluster.authority)} if cluster.authority is not None else {}
    settings = {"PATH": os.environ["PATH"], "HOLDFAST_API_KEY": cluster.api_key, **trust}
    with subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=settings) as shell:
        yield shell
        assert shell.stdin is not None
        shell.stdin.close()


@needs("bash", "curl")
def test_walkthrough_commands_acquire_renew_release_and_hold_lock(
    cluster: LocalCluster, shell: subprocess.Popen[str]
) -> None:
    trust = ssl.create_default_context(cafile=cluster.authority) if cluster.authority is not None else None
    with urlopen(f"{cluster.http_url}/docs", context=trust) as answer:
        page = answer.read().decode()
    steps = [html.unescape(found) for found in re.findall(r"<pre>(.*?)</pre>", page.partition("</ol>")[0], re.DOTALL)]
    address, take, renew, release, hold, hang_up = steps

    def paste(commands: str) -> None:
        assert shell.stdin is not None
        shell.stdin.write(f"{commands}\n")
        shell.stdin.flush()

    def told(commands: str) -> dict[str, Any]:
        paste(f"{commands}\necho")  # for the end of the line, which answers lack
        found: dict[str, Any] = json.loads(next(line for line in _lines(shell.stdout) if line.startswith("{")))
        return found

    paste(address)
    first = told(take)
    assert told(take)["code"] == "lock-timeout"
    paste(f"lock_id={first['lock_id']}")
    assert told(renew)["renew_after_ms"] > 0
    assert told(release) == {"ok": True}
    paste(hold)
    assert "event: granted" in _lines(shell.stdout)
    assert told(take)["code"] == "lock-timeout"
    paste(hang_up)
    while "token" not in (last := told(take)):
        assert last["code"] == "lock-timeout", "until the router has noticed"
    assert last["token"] > first["token"]


def _lines(output: IO[str] | None) -> Iterator[str]:
    assert output is not None
    return (line.strip() for line in output)
