"""Restore a backup as an operator does: start empty nodes, run ``holdfast init --from``, and start a router."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.forming import LocalNode, LocalRecord, save_record
from holdfast.cluster.server_process import ServerProcess
from holdfast_common.protocol.security.join_tokens import new_join_token
from tests.system.integration.running import holdfast

TIMEOUT_S = 120


class RestoredCluster(LocalCluster):
    """A local cluster whose first start restores a backup. Its nodes have no consent to raise the level.

    Args:
        backup: The backup file.
        data: The directory for the new cluster.
        operator_key: An operator key in the backup. A restore creates no keys.
        api_key: The key for :attr:`api_key` and :attr:`environment`.
        closed_for: The value of ``--closed-for``.
        options: Further options of ``holdfast init``, such as ``--rerun-windows``.
        nodes: The number of nodes.
        replicas: The number of replicas in each group.
        history: The old cluster's history files, which the first node gets before it starts.
        settings: Further arguments of :class:`LocalCluster`, except ``shape`` and ``tls``.
    """

    result: dict[str, Any]
    """The JSON output of ``holdfast init``."""
    notes: str
    """The standard error of ``holdfast init``."""

    def __init__(
        self,
        backup: Path | str,
        data: Path,
        *,
        operator_key: str,
        api_key: str = "",
        closed_for: str = "0s",
        options: Iterable[str] = (),
        nodes: int = 1,
        replicas: int = 1,
        history: Iterable[Path] = (),
        **settings: Any,
    ) -> None:
        super().__init__(data, **settings)
        self._options = ["--from", str(backup), "--closed-for", closed_for, "--replicas", str(replicas), *options]
        self._first_record = LocalRecord(api_key, operator_key, Shape(nodes, 0, replicas), "node-1/formation.json")
        self._history_files = list(history)
        self._config = ["--config", str(data / "holdfast.toml")]
        self._waiting: dict[int, LocalNode] = {}

    def _form(self) -> LocalRecord:
        """Write only the settings, the join token and the history files."""
        addresses = self.node_addresses(self._first_record.shape.nodes)
        self._waiting = {number: LocalNode(f"node-{number}", each) for number, each in enumerate(addresses, 1)}
        (self.directory / "node-1").mkdir(mode=0o700, parents=True)
        for file in self._history_files:
            shutil.copy(file, self.directory / "node-1")
        (self.directory / "token").write_text(new_join_token("restored").text)
        settings = f'cluster = "restored"\njoin = "{",".join(addresses)}"\njoin-token-file = "token"\n'
        (self.directory / "holdfast.toml").write_text(settings)
        return self._first_record

    def _local_nodes(self) -> dict[int, LocalNode]:
        return self._waiting or super()._local_nodes()

    def _create_node_process(self, number: int, name: str) -> ServerProcess:
        process = super()._create_node_process(number, name)
        process.arguments.remove("--raise-level")
        if number in self._waiting:
            process.arguments += [*self._config, "--listen", self._waiting[number].address]
        return process

    def _start_router(self, deadline: float) -> None:
        if self._waiting:
            self._restore()
            deadline = time.monotonic() + TIMEOUT_S
        super()._start_router(deadline)

    def _restore(self) -> None:
        for node in self.nodes.values():
            assert node.await_listening(time.monotonic() + TIMEOUT_S)["event"] == "waiting"
        out = str(self.directory / "restored.json")
        done = holdfast("init", *self._config, "--out", out, "--yes", *self._options, timeout_s=TIMEOUT_S)
        assert done.returncode == 0, done.stderr
        self.result, self.notes, self._waiting = json.loads(done.stdout), done.stderr, {}
        record, groups = self._first_record, json.loads(self.formation.read_text())["groups"]
        record.shape = Shape(record.shape.nodes, len(groups) - 1, record.shape.replicas)
        save_record(self.directory, record)
