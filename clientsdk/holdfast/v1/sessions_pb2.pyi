import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from holdfast.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateRequest(_message.Message):
    __slots__ = ("ttl", "metadata", "request_id")
    TTL_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ttl: _duration_pb2.Duration
    metadata: str
    request_id: str
    def __init__(self, ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., metadata: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class CreateResponse(_message.Message):
    __slots__ = ("session", "expires_in", "id", "seen")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    session: str
    expires_in: _duration_pb2.Duration
    id: str
    seen: str
    def __init__(self, session: _Optional[str] = ..., expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., id: _Optional[str] = ..., seen: _Optional[str] = ...) -> None: ...

class KeepAliveRequest(_message.Message):
    __slots__ = ("session", "seen", "allow_partial")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    ALLOW_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    session: str
    seen: str
    allow_partial: bool
    def __init__(self, session: _Optional[str] = ..., seen: _Optional[str] = ..., allow_partial: _Optional[bool] = ...) -> None: ...

class KeepAliveResponse(_message.Message):
    __slots__ = ("expires_in", "seen", "held", "lost", "more_lost", "partial")
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    SEEN_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    MORE_LOST_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    expires_in: _duration_pb2.Duration
    seen: str
    held: _types_pb2.HeldLocks
    lost: _containers.RepeatedCompositeFieldContainer[_types_pb2.LostLock]
    more_lost: bool
    partial: bool
    def __init__(self, expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., seen: _Optional[str] = ..., held: _Optional[_Union[_types_pb2.HeldLocks, _Mapping]] = ..., lost: _Optional[_Iterable[_Union[_types_pb2.LostLock, _Mapping]]] = ..., more_lost: _Optional[bool] = ..., partial: _Optional[bool] = ...) -> None: ...

class AttachRequest(_message.Message):
    __slots__ = ("session", "ttl", "metadata", "number", "end", "allow_partial")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ALLOW_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    session: str
    ttl: _duration_pb2.Duration
    metadata: str
    number: int
    end: bool
    allow_partial: bool
    def __init__(self, session: _Optional[str] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., metadata: _Optional[str] = ..., number: _Optional[int] = ..., end: _Optional[bool] = ..., allow_partial: _Optional[bool] = ...) -> None: ...

class AttachResponse(_message.Message):
    __slots__ = ("session", "expires_in", "number", "held", "lost", "more_lost", "partial")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    MORE_LOST_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    session: str
    expires_in: _duration_pb2.Duration
    number: int
    held: _types_pb2.HeldLocks
    lost: _containers.RepeatedCompositeFieldContainer[_types_pb2.LostLock]
    more_lost: bool
    partial: bool
    def __init__(self, session: _Optional[str] = ..., expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., number: _Optional[int] = ..., held: _Optional[_Union[_types_pb2.HeldLocks, _Mapping]] = ..., lost: _Optional[_Iterable[_Union[_types_pb2.LostLock, _Mapping]]] = ..., more_lost: _Optional[bool] = ..., partial: _Optional[bool] = ...) -> None: ...

class EndRequest(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: str
    def __init__(self, session: _Optional[str] = ...) -> None: ...

class EndResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListSessionsRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListSessionsResponse(_message.Message):
    __slots__ = ("parts", "next_page_token")
    PARTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.RepeatedCompositeFieldContainer[SessionPart]
    next_page_token: str
    def __init__(self, parts: _Optional[_Iterable[_Union[SessionPart, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class SessionPart(_message.Message):
    __slots__ = ("id", "group", "ttl", "remaining", "held", "waiting", "metadata", "process")
    ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    id: str
    group: int
    ttl: _duration_pb2.Duration
    remaining: _duration_pb2.Duration
    held: int
    waiting: int
    metadata: bytes
    process: _types_pb2.Process
    def __init__(self, id: _Optional[str] = ..., group: _Optional[int] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., held: _Optional[int] = ..., waiting: _Optional[int] = ..., metadata: _Optional[bytes] = ..., process: _Optional[_Union[_types_pb2.Process, _Mapping]] = ...) -> None: ...
