"""The chart's Job: ``holdfast init`` with a Secret as its record, and with a time after which it founds nothing.

A GitOps tool starts the Job again whenever it is missing. The record prevents a second cluster while the namespace
exists, and the time limit does so after the namespace has been deleted. The Job never prints a key.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import sys
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.security.join_tokens import JoinToken, new_join_token, parse_join_token
from holdfast_common.protocol.security.tls import Certificates, TlsFiles, TlsUnusable
from holdfast_common.protocol.text.values import file_text
from holdfast_common.servers.formation import FormationError
from holdfast_common.servers.settings import NODE, SettingError, configure
from holdfast_shard.founding.drafts import NewClusterDraft
from holdfast_shard.founding.errors import ClusterExists, FoundingError
from holdfast_shard.founding.procedure import Founding
from holdfast_shard.founding.record import Record

from .api import ApiError, ApiServer, Secret

RECORD_KEY: Final = "record.json"
TOKEN_KEY: Final = "token"  # noqa: S105 - the name of a key


class RecordSecret:
    """A record in an immutable Secret, which can be created only before the Unix time ``before_s``."""

    def __init__(self, secret: Secret, before_s: float) -> None:
        self.place = f"the Secret {secret.name}"
        self._secret = secret
        self._before_s = before_s

    def read(self) -> bytes | None:
        return self._secret.read(RECORD_KEY)

    def create(self, data: bytes) -> None:
        if time.time() >= self._before_s:
            raise TimeoutError
        self._secret.create({RECORD_KEY: data}, immutable=True)


def _report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _obtain_token(secret: Secret, cluster: str, *, may_create: bool) -> JoinToken:
    if may_create and secret.create({TOKEN_KEY: new_join_token(cluster).text.encode()}):
        _report(f"created the join token in the Secret {secret.name}")
    if (data := secret.read(TOKEN_KEY)) is None:
        raise FoundingError(f"the Secret {secret.name} must exist, with the join token under the key {TOKEN_KEY}")
    return parse_join_token(file_text(data, errors="replace"), f"the Secret {secret.name}", cluster=cluster)


async def _found(
    settings: Mapping[str, Any], token: JoinToken, store: RecordSecret, draft: NewClusterDraft, before_s: float
) -> Record:
    if (remaining_s := before_s - time.time()) <= 0:
        raise TimeoutError
    tls = Certificates(TlsFiles(settings["tls_cert"], settings["tls_key"], settings["tls_ca"]))
    addresses, given = settings["join"].split(","), ("--groups", "--replicas")
    founding = Founding(addresses, token, tls, store, draft, timeout_s=math.inf, report=_report, given=given)
    async with asyncio.timeout(remaining_s):
        return await founding.run()


def run(options: argparse.Namespace) -> str:
    """Found the cluster if that is needed and still allowed, and return what happened."""

    def secret(name: str) -> Secret:
        return Secret(ApiServer(options.credentials), options.namespace, name)

    settings = configure(NODE, {"config": options.config}).values
    before_s = options.before.timestamp()
    store = RecordSecret(secret(options.record_secret), before_s)
    # A cluster that has a record knows only its old token. Without a record, even a restore needs a token.
    may_create = options.create_token and store.read() is None
    token = _obtain_token(secret(options.token_secret), settings["cluster"], may_create=may_create)
    try:
        record = asyncio.run(
            _found(settings, token, store, NewClusterDraft(options.groups, options.replicas), before_s)
        )
    except ClusterExists as error:
        return str(error)
    except TimeoutError:
        return (
            f"init.before ({options.before.isoformat()}) has passed, so this Job founds nothing. If the nodes are "
            "waiting, restore a backup, or run 'holdfast init' for a new cluster (docs/operations/kubernetes.md)"
        )
    keys = {"api_key": record.api_key.encode(), "operator_key": record.operator_key.encode()}
    if secret(options.keys_secret).create(keys):
        return f"cluster {record.cluster} serves, and its keys are in the Secret {options.keys_secret}"
    return f"cluster {record.cluster} serves. The Secret {options.keys_secret} exists, and was left as it is"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("config", "namespace", "record-secret", "token-secret", "keys-secret"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--credentials", type=Path, required=True)
    parser.add_argument("--before", type=datetime.fromisoformat, required=True)
    parser.add_argument("--groups", type=int, required=True)
    parser.add_argument("--replicas", type=int, required=True)
    parser.add_argument("--create-token", action="store_true")
    try:
        _report(run(parser.parse_args()))
    except (ApiError, FormationError, FoundingError, InvalidArgument, SettingError, TlsUnusable) as error:
        _report(str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
