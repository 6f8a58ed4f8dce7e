"""The load client for the gRPC interface (holdfast.v1)."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any, Final

import grpc
from google.protobuf.duration_pb2 import Duration
from google.rpc import error_details_pb2, status_pb2

from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import sessions_pb2, types_pb2
from holdfast.v1.locks_pb2_grpc import LockServiceStub
from holdfast.v1.sessions_pb2_grpc import SessionServiceStub

from ._keys import Bearer
from ._results import CONNECTION_FAILED, LIST_LIMIT, TTL_S, Grant, RequestFailed
from ._target import grpc_credentials

TIMEOUT_S: Final = 5.0
"""The deadline of a call, in addition to the time that it may wait for a lock."""
FALLBACK_CODES: Final = {
    grpc.StatusCode.RESOURCE_EXHAUSTED: "throttled",
    grpc.StatusCode.UNAVAILABLE: CONNECTION_FAILED,
}
"""The error codes for statuses that come from gRPC itself, at its own limits or when no server is reachable."""


class GrpcClient:
    """A gRPC client. Its channel does not share a connection with any other channel."""

    def __init__(self, channel: grpc.aio.Channel, api_key: str) -> None:
        self._channel = channel
        self._bearer = Bearer(api_key)
        self._locks = LockServiceStub(channel)
        self._sessions = SessionServiceStub(channel)

    async def acquire(
        self,
        name: str,
        wait_s: float = 0.0,
        permits: int = 0,
        capacity: int = 0,
        session: str = "",
        ttl_s: float = TTL_S,
        shared: bool = False,
    ) -> Grant:
        request = pb.AcquireRequest(name=name, wait=_duration(wait_s), session=session)
        if not session:
            request.ttl.CopyFrom(_duration(ttl_s))
        if shared:
            request.mode = types_pb2.LOCK_MODE_SHARED
        if capacity:
            request.mode, request.permits, request.capacity = types_pb2.LOCK_MODE_PERMITS, permits, capacity
        sent_s = time.monotonic()
        grant = (await self._call(self._locks.Acquire, request, wait_s)).grant
        return Grant(name, grant.token, grant.lock_id, sent_s + grant.expires_in.ToTimedelta().total_seconds(), ttl_s)

    async def release(self, name: str, token: int, lock_id: str) -> None:
        await self._call(self._locks.Release, pb.ReleaseRequest(grant=_grant_ref(lock_id)))

    async def renew(self, name: str, token: int, lock_id: str, ttl_s: float = TTL_S) -> None:
        await self._call(self._locks.Renew, pb.RenewRequest(grant=_grant_ref(lock_id), ttl=_duration(ttl_s)))

    async def check(self, name: str, token: int, lock_id: str) -> bool:
        return bool((await self._call(self._locks.Check, pb.CheckRequest(grant=_grant_ref(lock_id)))).held)

    async def get(self, name: str) -> int:
        return int((await self._call(self._locks.Get, pb.GetRequest(name=name))).lock.holder_count)

    async def list(self, prefix: str) -> int:
        return len((await self._call(self._locks.List, pb.ListRequest(prefix=prefix, page_size=LIST_LIMIT))).locks)

    async def open_session(self) -> str:
        request = sessions_pb2.CreateRequest(ttl=_duration(TTL_S))
        return str((await self._call(self._sessions.Create, request)).session)

    async def end_session(self, session: str) -> None:
        await self._call(self._sessions.End, sessions_pb2.EndRequest(session=session))

    async def probe(self) -> None:
        """Open the connection with a health check, which does not count against the tenant's rate."""
        await self._call(self._channel.unary_unary("/grpc.health.v1.Health/Check"), b"")

    async def close(self) -> None:
        await self._channel.close()

    async def _call(self, method: Any, request: Any, wait_s: float = 0.0) -> Any:
        metadata = (("authorization", self._bearer.header()),)
        try:
            return await method(request, metadata=metadata, timeout=wait_s + TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise failure_of(error) from None


async def connect(address: str, api_key: str, *, tls: bool = False) -> GrpcClient:
    options = [("grpc.use_local_subchannel_pool", 1)]
    if tls:
        channel = grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*grpc_credentials()), options)
    else:
        channel = grpc.aio.insecure_channel(address, options)
    return GrpcClient(channel, api_key)


def failure_of(error: grpc.aio.AioRpcError) -> RequestFailed:
    status = status_pb2.Status()
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            status.ParseFromString(value)
    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
    for detail in status.details:
        detail.Unpack(info)
        detail.Unpack(retry)
    code = info.reason.lower().replace("_", "-") or FALLBACK_CODES.get(error.code(), error.code().name.lower())
    return RequestFailed(code, error.details() or "", retry.retry_delay.ToMilliseconds())


def _duration(seconds: float) -> Duration:
    duration = Duration()
    duration.FromTimedelta(timedelta(seconds=seconds))
    return duration


def _grant_ref(lock_id: str) -> types_pb2.GrantRef:
    return types_pb2.GrantRef(lock_id=lock_id)
