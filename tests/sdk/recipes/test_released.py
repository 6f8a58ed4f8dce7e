"""The recipes together with servers and clients of an earlier release."""

from __future__ import annotations

import subprocess
import sys
import time
from itertools import product
from pathlib import Path

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from tests.system.released.checkout import check_out, environment_of

pytestmark = pytest.mark.suite("test-integration")


OLD_HOST = """
import sys, holdfast.sync
with holdfast.sync.connect() as client:
    assert "tolerance" not in client.once.__code__.co_varnames
    for line in sys.stdin:
        print(client.once(line.strip(), every=86400, retry="retry" in line)(lambda: "ran")(), flush=True)
"""


@pytest.mark.long
@pytest.mark.usefixtures("holdfast_tenant")
def test_job_runs_once_even_if_another_host_uses_version_0_4(tmp_path: Path) -> None:
    environment = environment_of(check_out("b232105", tmp_path))
    if (left_s := -time.time() % 86400) < 60:
        time.sleep(left_s)  # the old host's window must not end during the test
    noon = (time.time() + 43200) % 86400  # the new host's window must not end either
    kinds = {"plain": {}, "offset": {"offset": noon}, "zone": {"timezone": "UTC", "offset": noon, "tolerance": 30}}
    command, pipe = [sys.executable, "-c", OLD_HOST], subprocess.PIPE
    with (
        subprocess.Popen(command, env=environment, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as host,
        holdfast.sync.connect() as client,
    ):

        def old(name: str, _: str) -> str:
            assert host.stdout is not None
            print(name, file=host.stdin, flush=True)
            return host.stdout.readline().strip()

        def new(name: str, kind: str) -> str:
            return str(client.once(name, every=86400, retry="retry" in name, **kinds[kind])(lambda: "ran")())

        for kind, mode, order in product(kinds, ("once", "retry"), ((old, new), (new, old))):
            name = f"{kind}/{mode}/{order[0].__name__}"
            assert [call(name, kind) for call in order * 2] == ["ran", "None", "None", "None"], name
