"""A blocking client for the transactions of `etcd_transaction`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import grpc

from . import Refused
from .etcd_calls import MESSAGES
from .etcd_transaction import deleting, putting

TTL_S = 600
"""The TTL of the lease. It equals the maximum lifetime of a load process, so no keepalive thread is needed."""
ERRORS = (grpc.RpcError,)


class Transactions:
    def __init__(self, port: int, timeout_s: float) -> None:
        self._channel = grpc.insecure_channel(f"ipv4:127.0.0.1:{port}")
        self._timeout_s = timeout_s
        self._transact = self._call("KV", "Txn")
        grant = self._call("Lease", "LeaseGrant")
        self._lease = grant(MESSAGES.LeaseGrantRequest(TTL=TTL_S), timeout=timeout_s, wait_for_ready=True).ID

    def _call(self, service: str, method: str) -> grpc.UnaryUnaryMultiCallable[Any, Any]:
        request, response = getattr(MESSAGES, f"{method}Request"), getattr(MESSAGES, f"{method}Response")
        path = f"/etcdserverpb.{service}/{method}"
        return self._channel.unary_unary(path, request.SerializeToString, response.FromString)

    def acquire(self, name: str) -> tuple[bytes, int]:
        key = name.encode()
        response = self._transact(putting(key, self._lease), timeout=self._timeout_s)
        if not response.succeeded:
            raise Refused(name)
        return key, response.header.revision

    def release(self, held: tuple[bytes, int]) -> None:
        self._transact(deleting(*held), timeout=self._timeout_s)


def connect(target: Mapping[str, Any], workers: int) -> Transactions:
    return Transactions(target["ports"][0], target["call_timeout_s"])
