"""Every interface shows every field of a lock, of its holders and of its marks, and notices when one changes.

New fields have defaults, so a conversion that forgets one raises no error.
"""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path
from typing import Any

import msgspec
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from holdfast import CheckpointInfo, HolderInfo, LockInfo, MarkInfo, Reason
from holdfast._client.info import lock_info
from holdfast.v1 import types_pb2 as pb
from holdfast_cli.commands.inspect import _to_lock_info
from holdfast_common.protocol.frames import CheckpointView, HolderView, LockView, MarkKind, MarkView, Mode
from holdfast_common.protocol.process_info import ProcessInfo
from holdfast_common.protocol.redis_keys import FOREVER, KeyType
from holdfast_common.protocol.stable_state import stable_state
from holdfast_common.protocol.tenants import PLANS, ApiKey, Tenant
from holdfast_router.admin.locks import lock_detail
from holdfast_router.grpc.translation import lock_of
from holdfast_router.http.endpoints import LOCK_STATE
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
MARK = MarkView(kind=MarkKind.WINDOW, value=9, remaining_ms=10_000)
CHECKPOINT = CheckpointView(data=b"1700", token=15, restored=True)
LOCK = LockView(
    "doc", capacity=11, waiters=12, holders=[VIEW], closed_ms=13_000, held=14, marks=(MARK,), checkpoint=CHECKPOINT,
    claims=16,
)  # fmt: skip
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

SET_WITH_GRANT = {"mode", "permits", "why", "caller", "tree", "process", "key_type"}
NOT_COMPARED = {"name", "client", "lease", "held_ms", "remaining_ms", "closed_ms", "claims", *SET_WITH_GRANT}
"""The fields whose values watches and ETags do not compare. Neither shows ``client``, ``lease`` or ``claims``."""
TYPESCRIPT = Path(__file__).parents[2] / "clientsdk/languages/javascript/holdfast.d.mts"


def unset_fields(message: Message) -> set[str]:
    return set(message.DESCRIPTOR.fields_by_name) - {field.name for field, _ in message.ListFields()}


def lock_with(view: msgspec.Struct, **values: Any) -> LockView:
    """Return ``LOCK`` with other values in one of the samples."""
    changed = msgspec.structs.replace(view, **values)
    if isinstance(changed, LockView):
        return changed
    if view is CHECKPOINT:
        return lock_with(LOCK, checkpoint=changed)
    return lock_with(LOCK, holders=[changed]) if view is VIEW else lock_with(LOCK, marks=(changed,))


@pytest.mark.parametrize("view", [LOCK, VIEW, MARK], ids=["lock", "holder", "mark"])
def test_sample_sets_every_field(view: msgspec.Struct) -> None:
    """If this fails for a new field, set it in the sample and add it to the expected results."""
    assert [each.name for each in msgspec.structs.fields(view) if getattr(view, each.name) == each.default] == []


def test_all_interfaces_show_every_field_of_a_lock() -> None:
    """The expected values come from the view, so a new field must appear everywhere under its own name, or here."""
    # Only the admin API shows the claims, as further waiters.
    assert (lock_state(LOCK).waiters, lock_detail(LOCK, TENANT).waiters) == (12, 12 + 16)
    lock = lock_with(LOCK, holders=[], claims=0)
    state, detail = lock_state(lock), lock_detail(lock, TENANT)
    expected, mark = msgspec.structs.asdict(lock), msgspec.structs.asdict(MARK) | {"kind": "window"}
    del expected["claims"]
    expected |= {"holder_count": expected.pop("held"), "marks": [mark]}
    saved = msgspec.structs.asdict(CHECKPOINT)
    expected["checkpoint"] = saved | {"data": "1700", "data_base64": ""}
    assert msgspec.to_builtins(state) == expected | {"held": True}
    assert msgspec.to_builtins(detail) == expected

    del expected["closed_ms"], expected["holders"], expected["marks"], expected["checkpoint"], mark["remaining_ms"]
    marks = [pb.Mark(**mark, remaining=Duration(seconds=10))]
    message = pb.Lock(**expected, closed_for=Duration(seconds=13), marks=marks, checkpoint=pb.Checkpoint(**saved))
    assert unset_fields(message) | unset_fields(marks[0]) == {"holders"}
    assert lock_of(state) == lock_of(detail) == message

    info = LockInfo(
        **expected,
        holders=(),
        closed_for=13.0,
        marks=(MarkInfo(**mark, remaining=10.0),),
        checkpoint=CheckpointInfo(**saved),
    )
    assert lock_info(lock) == _to_lock_info(detail) == info


def test_openapi_example_and_typescript_have_every_field() -> None:
    state, declarations = lock_state(LOCK), dict(re.findall(r"(?s)interface (\w+) {(.*?)\n}", TYPESCRIPT.read_text()))
    for result, example in ((state, LOCK_STATE), (state.holders[0], LOCK_STATE["holders"][0])):
        declared = re.findall(r"(?m)^  (\w+)\??:", declarations[type(result).__name__])
        assert set(result.__struct_fields__) == set(example) == set(declared)


@pytest.mark.parametrize("view", [LOCK, VIEW, MARK, CHECKPOINT], ids=["lock", "holder", "mark", "checkpoint"])
def test_every_field_counts_as_a_change_unless_it_is_exempt(view: msgspec.Struct) -> None:
    """If this fails for a new field, add it to ``stable_state`` or to ``NOT_COMPARED``."""
    for name, value in msgspec.structs.asdict(view).items():
        changed = None if value is CHECKPOINT else not value if isinstance(value, bool) else value * 2
        other = lock_with(view, **{name: changed})
        assert (stable_state(other) == stable_state(LOCK)) == (name in NOT_COMPARED), name


def test_time_counts_as_a_change_only_when_it_starts_or_stops_running() -> None:
    assert stable_state(lock_with(LOCK, closed_ms=0)) != stable_state(LOCK)
    assert stable_state(lock_with(MARK, remaining_ms=0)) != stable_state(LOCK)
    assert stable_state(lock_with(VIEW, deadline=1)) == stable_state(lock_with(VIEW, deadline=2)) != stable_state(LOCK)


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
