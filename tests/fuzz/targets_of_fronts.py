"""Fuzzes the HTTP, gRPC and Redis decoders. Every request must be rejected with an error or be valid to forward."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from holdfast.errors import HoldfastError, InvalidArgument
from holdfast.v1 import admin_pb2 as apb
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import sessions_pb2 as spb
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.security.signing import sign
from holdfast_router.grpc import admin_translation, translation
from holdfast_router.http.endpoints import ENDPOINTS
from holdfast_router.http.request import build_request
from holdfast_router.operations.signed_text import CURSOR_PREFIX, SESSION_PREFIX, Cursor, SessionKey, TextSigner
from holdfast_router.resp import protocol as resp
from holdfast_router.resp.replies import Refused

SIGNER: Final = TextSigner("secret")


def resp_stream(data: bytes) -> None:
    """Check that any split of the bytes yields the same commands, and that each survives being encoded."""
    for limit in (resp.COMMAND_BYTES_MAX, 24):
        whole = _commands([data], limit)
        assert _commands([data[at : at + 3] for at in range(0, len(data), 3)], limit) == whole
        for command in (each for each in whole if isinstance(each, list)):
            assert sum(map(len, command)) <= limit
            assert _commands([resp.encode([*command], 2)], 1 << 20) == [command]


def _commands(pieces: list[bytes], limit: int) -> list[list[bytes] | str]:
    """Return the commands in a stream, with the texts of errors in their places."""
    parser = resp.Parser()
    found: list[list[bytes] | str] = []
    for piece in pieces:
        parser.buffer += piece
        while True:
            try:
                if (taken := parser.take(limit)) is None:
                    break
                found.append(taken[0])
            except Refused as error:
                found.append(str(error))
            except resp.ProtocolError as error:
                return [*found, str(error)]
        assert len(parser.buffer) <= limit
    return found


def http_request(data: bytes) -> None:
    """Use the bytes as the body of every endpoint, and as every path and query parameter."""
    text = data.decode("latin-1")
    for endpoint in ENDPOINTS:
        named = dict.fromkeys(endpoint.query.__struct_fields__, text) if endpoint.query is not None else {}
        path = dict.fromkeys(re.findall(r"{(\w+)}", endpoint.path), text)
        for given in ({}, named):
            try:
                encode(build_request(endpoint, given, data, path))
            except HoldfastError:
                continue


TRANSLATIONS: Final[dict[type[Message], Callable[[Any], Any]]] = {
    pb.AcquireRequest: translation.acquire,
    pb.ReleaseRequest: translation.release,
    pb.RenewRequest: translation.renew,
    pb.CheckRequest: translation.check,
    pb.GetRequest: translation.get,
    pb.ForceReleaseRequest: translation.break_lock,
    pb.ListRequest: translation.list_locks,
    pb.WatchRequest: translation.watch,
    pb.BatchRequest: translation.batch,
    spb.CreateRequest: translation.create_session,
    spb.AttachRequest: translation.create_session,
    spb.ListSessionsRequest: translation.list_sessions,
    apb.CreateTenantRequest: admin_translation.create_tenant,
    apb.UpdateTenantRequest: admin_translation.set_tenant,
    apb.ListTenantsRequest: admin_translation.list_tenants,
    apb.CreateKeyRequest: admin_translation.create_key,
    apb.ListTenantLocksRequest: admin_translation.list_locks,
    apb.BreakTenantLockRequest: admin_translation.break_lock,
    apb.ListTenantSessionsRequest: admin_translation.list_sessions,
    apb.ListAuditRecordsRequest: admin_translation.list_audit,
    apb.ListUsageDaysRequest: admin_translation.list_usage_days,
    apb.ListClusterEventsRequest: admin_translation.list_events,
    apb.ListTracesRequest: admin_translation.list_traces,
}


def grpc_request(data: bytes) -> None:
    """Parse the bytes as the request of every RPC that has a translation."""
    for kind, translate in TRANSLATIONS.items():
        try:
            encode(translate(kind.FromString(data)))
        except (DecodeError, HoldfastError):
            continue


def signed_text(data: bytes) -> None:
    """Verify the bytes as a session string and a cursor, both directly and as the body of a correctly signed string."""
    for kind, purpose, shape in ((SESSION_PREFIX, b"session", SessionKey), (CURSOR_PREFIX, b"cursor", Cursor)):
        for text in (data.decode("latin-1"), f"{kind}_{sign(SIGNER.key(1), purpose, data)}"):
            try:
                found = SIGNER.verify(1, kind, text, shape)
            except InvalidArgument:
                continue
            assert SIGNER.verify(1, kind, SIGNER.sign(1, kind, found), shape) == found
