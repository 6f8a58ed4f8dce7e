"""A run of ``loadtests.checkpoints`` on tiny inputs, and its check of the loads."""

from __future__ import annotations

import asyncio
import sys

import pytest

from loadtests.checkpoints import LOAD, SAVE, Holder, data_of, main
from loadtests.harness.workers import RunFailed
from tests.support.optional import needs

INTERFACES = ("asyncio SDK", "asyncio SDK, agent", "thread SDK", "thread SDK, agent", "HTTP", "gRPC", "etcd")


@needs("etcd")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the CPU time of other processes")
@pytest.mark.long
def test_short_run_times_saves_and_loads_over_every_interface(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("loadtests.checkpoints.BALANCED_S", 0)
    monkeypatch.setattr("loadtests.checkpoints.DEPLOY_GROUPS", 1)
    main(["--stored", "1", "130", "--samples", "1", "--seconds", "0.01"])
    table = " ".join(capsys.readouterr().out.split())
    for operation in (SAVE, LOAD):
        for interface in INTERFACES:
            assert f"| {operation} | {interface} " in table


async def test_load_of_an_earlier_save_fails_the_run() -> None:
    holder = Holder([], lambda sequence: asyncio.sleep(0), lambda: asyncio.sleep(0, data_of(1)), sequence=2)
    with pytest.raises(RunFailed, match="must return the last save"):
        await holder.sample(LOAD, 0.01)
