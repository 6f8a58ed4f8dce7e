import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LockMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOCK_MODE_UNSPECIFIED: _ClassVar[LockMode]
    LOCK_MODE_EXCLUSIVE: _ClassVar[LockMode]
    LOCK_MODE_SHARED: _ClassVar[LockMode]
    LOCK_MODE_PERMITS: _ClassVar[LockMode]

class EndReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    END_REASON_UNSPECIFIED: _ClassVar[EndReason]
    END_REASON_RELEASED: _ClassVar[EndReason]
    END_REASON_EXPIRED: _ClassVar[EndReason]
    END_REASON_STOLEN: _ClassVar[EndReason]
    END_REASON_FORCED: _ClassVar[EndReason]
    END_REASON_SESSION_ENDED: _ClassVar[EndReason]
    END_REASON_CANCELLED: _ClassVar[EndReason]
    END_REASON_TIMED_OUT: _ClassVar[EndReason]
    END_REASON_REFUSED: _ClassVar[EndReason]
LOCK_MODE_UNSPECIFIED: LockMode
LOCK_MODE_EXCLUSIVE: LockMode
LOCK_MODE_SHARED: LockMode
LOCK_MODE_PERMITS: LockMode
END_REASON_UNSPECIFIED: EndReason
END_REASON_RELEASED: EndReason
END_REASON_EXPIRED: EndReason
END_REASON_STOLEN: EndReason
END_REASON_FORCED: EndReason
END_REASON_SESSION_ENDED: EndReason
END_REASON_CANCELLED: EndReason
END_REASON_TIMED_OUT: EndReason
END_REASON_REFUSED: EndReason

class Grant(_message.Message):
    __slots__ = ("name", "token", "lock_id", "expires_in", "session", "renew_after")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    LOCK_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    RENEW_AFTER_FIELD_NUMBER: _ClassVar[int]
    name: str
    token: int
    lock_id: str
    expires_in: _duration_pb2.Duration
    session: str
    renew_after: _duration_pb2.Duration
    def __init__(self, name: _Optional[str] = ..., token: _Optional[int] = ..., lock_id: _Optional[str] = ..., expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., session: _Optional[str] = ..., renew_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class HeldLock(_message.Message):
    __slots__ = ("name", "token")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    name: str
    token: int
    def __init__(self, name: _Optional[str] = ..., token: _Optional[int] = ...) -> None: ...

class LostLock(_message.Message):
    __slots__ = ("name", "token", "reason")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    name: str
    token: int
    reason: EndReason
    def __init__(self, name: _Optional[str] = ..., token: _Optional[int] = ..., reason: _Optional[_Union[EndReason, str]] = ...) -> None: ...

class HeldLocks(_message.Message):
    __slots__ = ("locks",)
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    locks: _containers.RepeatedCompositeFieldContainer[HeldLock]
    def __init__(self, locks: _Optional[_Iterable[_Union[HeldLock, _Mapping]]] = ...) -> None: ...

class GrantRef(_message.Message):
    __slots__ = ("lock_id", "name", "token")
    LOCK_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    lock_id: str
    name: str
    token: int
    def __init__(self, lock_id: _Optional[str] = ..., name: _Optional[str] = ..., token: _Optional[int] = ...) -> None: ...

class Holder(_message.Message):
    __slots__ = ("token", "mode", "permits", "session_id", "metadata", "held_for", "remaining", "why", "leaving", "count", "delegated", "tree", "caller", "redis_type", "persistent")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    PERMITS_FIELD_NUMBER: _ClassVar[int]
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    HELD_FOR_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DELEGATED_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    REDIS_TYPE_FIELD_NUMBER: _ClassVar[int]
    PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    token: int
    mode: LockMode
    permits: int
    session_id: str
    metadata: bytes
    held_for: _duration_pb2.Duration
    remaining: _duration_pb2.Duration
    why: str
    leaving: EndReason
    count: int
    delegated: bool
    tree: bool
    caller: Caller
    redis_type: str
    persistent: bool
    def __init__(self, token: _Optional[int] = ..., mode: _Optional[_Union[LockMode, str]] = ..., permits: _Optional[int] = ..., session_id: _Optional[str] = ..., metadata: _Optional[bytes] = ..., held_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., why: _Optional[str] = ..., leaving: _Optional[_Union[EndReason, str]] = ..., count: _Optional[int] = ..., delegated: _Optional[bool] = ..., tree: _Optional[bool] = ..., caller: _Optional[_Union[Caller, _Mapping]] = ..., redis_type: _Optional[str] = ..., persistent: _Optional[bool] = ...) -> None: ...

class Lock(_message.Message):
    __slots__ = ("name", "capacity", "waiters", "holders", "holder_count", "closed_for", "marks", "checkpoint")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_COUNT_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FOR_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    name: str
    capacity: int
    waiters: int
    holders: _containers.RepeatedCompositeFieldContainer[Holder]
    holder_count: int
    closed_for: _duration_pb2.Duration
    marks: _containers.RepeatedCompositeFieldContainer[Mark]
    checkpoint: Checkpoint
    def __init__(self, name: _Optional[str] = ..., capacity: _Optional[int] = ..., waiters: _Optional[int] = ..., holders: _Optional[_Iterable[_Union[Holder, _Mapping]]] = ..., holder_count: _Optional[int] = ..., closed_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., marks: _Optional[_Iterable[_Union[Mark, _Mapping]]] = ..., checkpoint: _Optional[_Union[Checkpoint, _Mapping]] = ...) -> None: ...

class Checkpoint(_message.Message):
    __slots__ = ("data", "token", "restored")
    DATA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    token: int
    restored: bool
    def __init__(self, data: _Optional[bytes] = ..., token: _Optional[int] = ..., restored: _Optional[bool] = ...) -> None: ...

class Caller(_message.Message):
    __slots__ = ("key", "address", "key_name", "client", "process")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    KEY_NAME_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    key: str
    address: str
    key_name: str
    client: int
    process: Process
    def __init__(self, key: _Optional[str] = ..., address: _Optional[str] = ..., key_name: _Optional[str] = ..., client: _Optional[int] = ..., process: _Optional[_Union[Process, _Mapping]] = ...) -> None: ...

class Process(_message.Message):
    __slots__ = ("host", "pid", "program")
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    host: str
    pid: int
    program: str
    def __init__(self, host: _Optional[str] = ..., pid: _Optional[int] = ..., program: _Optional[str] = ...) -> None: ...

class Mark(_message.Message):
    __slots__ = ("kind", "value", "remaining")
    KIND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    kind: str
    value: int
    remaining: _duration_pb2.Duration
    def __init__(self, kind: _Optional[str] = ..., value: _Optional[int] = ..., remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...
