"""Every interface shows every field of a holder.

New fields have defaults, so a conversion that forgets one raises no error.
"""

from __future__ import annotations

from dataclasses import fields

import msgspec
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from holdfast import HolderInfo, Reason
from holdfast._client.info import lock_info
from holdfast.v1 import types_pb2 as pb
from holdfast_cli.commands.inspect import _to_lock_info
from holdfast_common.protocol.frames import HolderView, LockView, Mode
from holdfast_common.protocol.process_info import ProcessInfo
from holdfast_common.protocol.redis_keys import FOREVER, KeyType
from holdfast_common.protocol.tenants import PLANS, ApiKey, Tenant
from holdfast_router.admin.locks import lock_detail
from holdfast_router.grpc.translation import lock_of
from holdfast_router.operations.requests import lock_state

PROCESS = ProcessInfo(host="web-1", pid=41, program="worker")
VIEW = HolderView(
    token=7,
    mode=Mode.SHARED,
    permits=2,
    client=3,
    lease=4,
    session=b"\xab\xcd",
    metadata=b"job",
    held_ms=5000,
    remaining_ms=6000,
    why="queued",
    leaving=Reason.STOLEN,
    count=8,
    delegated=True,
    caller="k1 192.0.2.1",
    tree=True,
    process=PROCESS.pack().decode(),
    key_type=KeyType.STRING,
    deadline=FOREVER,
)
LOCK = LockView("doc", capacity=0, waiters=0, holders=[VIEW], held=1)
KEY = ApiKey(id="k1", name="deploy", role="locks", prefix="", salt=b"", digest=b"", created_ms=0)
TENANT = Tenant(1, "acme", "", "active", "free", 1, PLANS["free"], (KEY,), created_ms=0, changed_ms=0, version=1)

EVERYWHERE = {
    "token": 7,
    "permits": 2,
    "why": "queued",
    "count": 8,
    "delegated": True,
    "tree": True,
    "redis_type": "string",
    "persistent": True,
}
"""The fields that have the same name and value on all interfaces."""
CALLER = {"key": "k1", "address": "192.0.2.1"}
ADMIN_ONLY = {"key_name": "deploy", "client": 3}


def unset_fields(message: Message) -> set[str]:
    return set(message.DESCRIPTOR.fields_by_name) - {field.name for field, _ in message.ListFields()}


def test_sample_holder_sets_every_field() -> None:
    """If this fails for a new field, set it in ``VIEW`` and add it to the expected results."""
    assert [each.name for each in msgspec.structs.fields(VIEW) if getattr(VIEW, each.name) == each.default] == []


@pytest.mark.parametrize(
    ("metadata", "text", "encoded"), [(b"job", "job", ""), (b"\xfe", "", "/g==")], ids=["text", "binary"]
)
def test_http_and_administration_show_every_field_of_a_holder(metadata: bytes, text: str, encoded: str) -> None:
    lock = msgspec.structs.replace(LOCK, holders=[msgspec.structs.replace(VIEW, metadata=metadata)])
    expected = {
        **EVERYWHERE,
        **CALLER,
        "mode": "shared",
        "metadata": text,
        "metadata_base64": encoded,
        "held_ms": 5000,
        "remaining_ms": 6000,
        "leaving": "stolen",
        "process": PROCESS,
    }
    assert msgspec.structs.asdict(lock_state(lock).holders[0]) == {**expected, "session_id": "abcd"}
    assert msgspec.structs.asdict(lock_detail(lock, TENANT).holders[0]) == {**expected, **ADMIN_ONLY, "session": "abcd"}


def test_both_grpc_services_show_every_field_of_a_holder() -> None:
    expected = pb.Holder(
        **EVERYWHERE,
        mode=pb.LOCK_MODE_SHARED,
        session_id="abcd",
        metadata=b"job",
        held_for=Duration(seconds=5),
        remaining=Duration(seconds=6),
        leaving=pb.END_REASON_STOLEN,
        caller=pb.Caller(**CALLER, **ADMIN_ONLY, process=pb.Process(host="web-1", pid=41, program="worker")),
    )
    assert unset_fields(expected) == unset_fields(expected.caller) == set()
    assert lock_of(lock_detail(LOCK, TENANT)).holders[0] == expected
    for name in ADMIN_ONLY:
        expected.caller.ClearField(name)
    assert lock_of(lock_state(LOCK)).holders[0] == expected


def test_sdk_and_command_line_show_every_field_of_a_holder() -> None:
    expected = {
        **EVERYWHERE,
        **CALLER,
        "shared": True,
        "session": "abcd",
        "metadata": b"job",
        "held_for": 5.0,
        "remaining": 6.0,
        "leaving": Reason.STOLEN,
        "process": PROCESS,
    }
    assert set(expected) == {each.name for each in fields(HolderInfo)}
    assert lock_info(LOCK).holders == _to_lock_info(lock_detail(LOCK, TENANT)).holders == (HolderInfo(**expected),)
