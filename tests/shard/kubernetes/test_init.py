"""The rules of the chart's Job. ``tests/system/kubernetes`` runs it against an API server and nodes."""

from __future__ import annotations

import argparse
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from holdfast_shard.founding.errors import FoundingError
from holdfast_shard.kubernetes import init
from holdfast_shard.kubernetes.api import ApiServer, Secret


class Server(ApiServer):
    def __init__(self) -> None:
        self.secrets: dict[str, Any] = {}

    def get(self, path):
        return self.secrets.get(path.rpartition("/")[2])

    def create(self, path, body):
        return self.secrets.setdefault(body["metadata"]["name"], body) is body


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    made = Server()
    monkeypatch.setattr(init, "ApiServer", lambda _: made)
    monkeypatch.setenv("HOLDFAST_NODE_CLUSTER", "prod")
    return made


def run_late(*, create_token: bool = True) -> str:
    names = {"namespace": "locks", "record_secret": "record", "token_secret": "join", "keys_secret": "keys"}
    rest = {"config": None, "credentials": Path(), "groups": 1, "replicas": 3, "create_token": create_token}
    return init.run(argparse.Namespace(before=datetime(2020, 1, 1, tzinfo=UTC), **names, **rest))


def test_record_is_created_once_and_only_before_the_time(server: Server) -> None:
    secret = Secret(server, "locks", "record")
    with pytest.raises(TimeoutError):
        init.RecordSecret(secret, time.time()).create(b"late")
    store = init.RecordSecret(secret, time.time() + 3600)
    assert store.read() is None
    store.create(b"first")
    store.create(b"second")
    assert store.read() == b"first"


def test_late_job_creates_only_the_token_that_a_restore_needs(server: Server) -> None:
    assert "founds nothing" in run_late()
    token = server.secrets["join"]
    run_late()
    assert server.secrets == {"join": token}


def test_token_is_not_invented_for_a_founded_cluster_or_in_a_secret_of_the_user(server: Server) -> None:
    with pytest.raises(FoundingError, match="the Secret join must exist"):
        run_late(create_token=False)
    Secret(server, "locks", "record").create({init.RECORD_KEY: b"{}"})
    with pytest.raises(FoundingError, match="the Secret join must exist"):
        run_late()
