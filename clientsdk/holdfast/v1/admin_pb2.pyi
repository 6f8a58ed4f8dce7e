import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import struct_pb2 as _struct_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from holdfast.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TenantState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TENANT_STATE_UNSPECIFIED: _ClassVar[TenantState]
    TENANT_STATE_ACTIVE: _ClassVar[TenantState]
    TENANT_STATE_SUSPENDED: _ClassVar[TenantState]

class KeyRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEY_ROLE_UNSPECIFIED: _ClassVar[KeyRole]
    KEY_ROLE_READ: _ClassVar[KeyRole]
    KEY_ROLE_LOCKS: _ClassVar[KeyRole]
    KEY_ROLE_ADMIN: _ClassVar[KeyRole]
    KEY_ROLE_TENANTS: _ClassVar[KeyRole]
TENANT_STATE_UNSPECIFIED: TenantState
TENANT_STATE_ACTIVE: TenantState
TENANT_STATE_SUSPENDED: TenantState
KEY_ROLE_UNSPECIFIED: KeyRole
KEY_ROLE_READ: KeyRole
KEY_ROLE_LOCKS: KeyRole
KEY_ROLE_ADMIN: KeyRole
KEY_ROLE_TENANTS: KeyRole

class Quotas(_message.Message):
    __slots__ = ("rate", "burst", "in_flight", "held", "sessions", "waiters", "waiters_per_lock", "ttl", "metadata_bytes")
    RATE_FIELD_NUMBER: _ClassVar[int]
    BURST_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    WAITERS_PER_LOCK_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    METADATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    rate: int
    burst: int
    in_flight: int
    held: int
    sessions: int
    waiters: int
    waiters_per_lock: int
    ttl: _duration_pb2.Duration
    metadata_bytes: int
    def __init__(self, rate: _Optional[int] = ..., burst: _Optional[int] = ..., in_flight: _Optional[int] = ..., held: _Optional[int] = ..., sessions: _Optional[int] = ..., waiters: _Optional[int] = ..., waiters_per_lock: _Optional[int] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., metadata_bytes: _Optional[int] = ...) -> None: ...

class ApiKey(_message.Message):
    __slots__ = ("id", "name", "role", "prefix", "created_at", "expires_at", "replaced")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    role: KeyRole
    prefix: str
    created_at: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    replaced: bool
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., role: _Optional[_Union[KeyRole, str]] = ..., prefix: _Optional[str] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., replaced: _Optional[bool] = ...) -> None: ...

class Tenant(_message.Message):
    __slots__ = ("id", "number", "display_name", "state", "plan", "weight", "quotas", "keys", "created_at", "changed_at", "version", "pool")
    ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    DISPLAY_NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    CHANGED_AT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    id: str
    number: int
    display_name: str
    state: TenantState
    plan: str
    weight: int
    quotas: Quotas
    keys: _containers.RepeatedCompositeFieldContainer[ApiKey]
    created_at: _timestamp_pb2.Timestamp
    changed_at: _timestamp_pb2.Timestamp
    version: int
    pool: str
    def __init__(self, id: _Optional[str] = ..., number: _Optional[int] = ..., display_name: _Optional[str] = ..., state: _Optional[_Union[TenantState, str]] = ..., plan: _Optional[str] = ..., weight: _Optional[int] = ..., quotas: _Optional[_Union[Quotas, _Mapping]] = ..., keys: _Optional[_Iterable[_Union[ApiKey, _Mapping]]] = ..., created_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., changed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., version: _Optional[int] = ..., pool: _Optional[str] = ...) -> None: ...

class CreateTenantRequest(_message.Message):
    __slots__ = ("id", "display_name", "plan", "weight", "quotas", "request_id", "pool")
    ID_FIELD_NUMBER: _ClassVar[int]
    DISPLAY_NAME_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    id: str
    display_name: str
    plan: str
    weight: int
    quotas: Quotas
    request_id: str
    pool: str
    def __init__(self, id: _Optional[str] = ..., display_name: _Optional[str] = ..., plan: _Optional[str] = ..., weight: _Optional[int] = ..., quotas: _Optional[_Union[Quotas, _Mapping]] = ..., request_id: _Optional[str] = ..., pool: _Optional[str] = ...) -> None: ...

class CreateTenantResponse(_message.Message):
    __slots__ = ("tenant", "api_key")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    API_KEY_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    api_key: str
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ..., api_key: _Optional[str] = ...) -> None: ...

class ListTenantsRequest(_message.Message):
    __slots__ = ("page_size", "page_token")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListTenantsResponse(_message.Message):
    __slots__ = ("tenants", "next_page_token")
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenants: _containers.RepeatedCompositeFieldContainer[Tenant]
    next_page_token: str
    def __init__(self, tenants: _Optional[_Iterable[_Union[Tenant, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class GetTenantRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class GetTenantResponse(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ...) -> None: ...

class UpdateTenantRequest(_message.Message):
    __slots__ = ("tenant", "display_name", "plan", "weight", "quotas", "version", "request_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    DISPLAY_NAME_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    display_name: str
    plan: str
    weight: int
    quotas: Quotas
    version: int
    request_id: str
    def __init__(self, tenant: _Optional[str] = ..., display_name: _Optional[str] = ..., plan: _Optional[str] = ..., weight: _Optional[int] = ..., quotas: _Optional[_Union[Quotas, _Mapping]] = ..., version: _Optional[int] = ..., request_id: _Optional[str] = ...) -> None: ...

class UpdateTenantResponse(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ...) -> None: ...

class SuspendTenantRequest(_message.Message):
    __slots__ = ("tenant", "request_id", "reason")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    request_id: str
    reason: str
    def __init__(self, tenant: _Optional[str] = ..., request_id: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class SuspendTenantResponse(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ...) -> None: ...

class ResumeTenantRequest(_message.Message):
    __slots__ = ("tenant", "request_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    request_id: str
    def __init__(self, tenant: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class ResumeTenantResponse(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: Tenant
    def __init__(self, tenant: _Optional[_Union[Tenant, _Mapping]] = ...) -> None: ...

class DeleteTenantRequest(_message.Message):
    __slots__ = ("tenant", "request_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    request_id: str
    def __init__(self, tenant: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class DeleteTenantResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CreateKeyRequest(_message.Message):
    __slots__ = ("tenant", "name", "role", "prefix", "request_id", "expires_in")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    role: KeyRole
    prefix: str
    request_id: str
    expires_in: _duration_pb2.Duration
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ..., role: _Optional[_Union[KeyRole, str]] = ..., prefix: _Optional[str] = ..., request_id: _Optional[str] = ..., expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class CreateKeyResponse(_message.Message):
    __slots__ = ("key", "api_key")
    KEY_FIELD_NUMBER: _ClassVar[int]
    API_KEY_FIELD_NUMBER: _ClassVar[int]
    key: ApiKey
    api_key: str
    def __init__(self, key: _Optional[_Union[ApiKey, _Mapping]] = ..., api_key: _Optional[str] = ...) -> None: ...

class RotateKeyRequest(_message.Message):
    __slots__ = ("key", "request_id", "overlap", "expires_in")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_FIELD_NUMBER: _ClassVar[int]
    key: str
    request_id: str
    overlap: _duration_pb2.Duration
    expires_in: _duration_pb2.Duration
    def __init__(self, key: _Optional[str] = ..., request_id: _Optional[str] = ..., overlap: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., expires_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class RotateKeyResponse(_message.Message):
    __slots__ = ("key", "api_key")
    KEY_FIELD_NUMBER: _ClassVar[int]
    API_KEY_FIELD_NUMBER: _ClassVar[int]
    key: ApiKey
    api_key: str
    def __init__(self, key: _Optional[_Union[ApiKey, _Mapping]] = ..., api_key: _Optional[str] = ...) -> None: ...

class RevokeKeyRequest(_message.Message):
    __slots__ = ("key", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: str
    request_id: str
    def __init__(self, key: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class RevokeKeyResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListTenantLocksRequest(_message.Message):
    __slots__ = ("tenant", "prefix", "page_size", "page_token", "order_by")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ORDER_BY_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    prefix: str
    page_size: int
    page_token: str
    order_by: str
    def __init__(self, tenant: _Optional[str] = ..., prefix: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., order_by: _Optional[str] = ...) -> None: ...

class ListTenantLocksResponse(_message.Message):
    __slots__ = ("locks", "next_page_token", "incomplete_groups")
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_GROUPS_FIELD_NUMBER: _ClassVar[int]
    locks: _containers.RepeatedCompositeFieldContainer[_types_pb2.Lock]
    next_page_token: str
    incomplete_groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, locks: _Optional[_Iterable[_Union[_types_pb2.Lock, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., incomplete_groups: _Optional[_Iterable[int]] = ...) -> None: ...

class GetTenantLockRequest(_message.Message):
    __slots__ = ("tenant", "name")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class GetTenantLockResponse(_message.Message):
    __slots__ = ("lock",)
    LOCK_FIELD_NUMBER: _ClassVar[int]
    lock: _types_pb2.Lock
    def __init__(self, lock: _Optional[_Union[_types_pb2.Lock, _Mapping]] = ...) -> None: ...

class BreakTenantLockRequest(_message.Message):
    __slots__ = ("tenant", "name", "token", "reason", "now", "request_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NOW_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    token: int
    reason: str
    now: bool
    request_id: str
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ..., token: _Optional[int] = ..., reason: _Optional[str] = ..., now: _Optional[bool] = ..., request_id: _Optional[str] = ...) -> None: ...

class BreakTenantLockResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListTenantSessionsRequest(_message.Message):
    __slots__ = ("tenant", "page_size", "page_token", "order_by")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ORDER_BY_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    page_size: int
    page_token: str
    order_by: str
    def __init__(self, tenant: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., order_by: _Optional[str] = ...) -> None: ...

class ListTenantSessionsResponse(_message.Message):
    __slots__ = ("parts", "next_page_token", "incomplete_groups")
    PARTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_GROUPS_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.RepeatedCompositeFieldContainer[TenantSessionPart]
    next_page_token: str
    incomplete_groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, parts: _Optional[_Iterable[_Union[TenantSessionPart, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., incomplete_groups: _Optional[_Iterable[int]] = ...) -> None: ...

class TenantSessionPart(_message.Message):
    __slots__ = ("session_id", "group", "ttl", "remaining", "held", "waiting", "metadata", "process")
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    session_id: str
    group: int
    ttl: _duration_pb2.Duration
    remaining: _duration_pb2.Duration
    held: int
    waiting: int
    metadata: str
    process: _types_pb2.Process
    def __init__(self, session_id: _Optional[str] = ..., group: _Optional[int] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., held: _Optional[int] = ..., waiting: _Optional[int] = ..., metadata: _Optional[str] = ..., process: _Optional[_Union[_types_pb2.Process, _Mapping]] = ...) -> None: ...

class EndTenantSessionRequest(_message.Message):
    __slots__ = ("tenant", "session_id", "reason", "request_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    session_id: str
    reason: str
    request_id: str
    def __init__(self, tenant: _Optional[str] = ..., session_id: _Optional[str] = ..., reason: _Optional[str] = ..., request_id: _Optional[str] = ...) -> None: ...

class EndTenantSessionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListAuditRecordsRequest(_message.Message):
    __slots__ = ("page_size", "page_token", "tenant", "action", "target", "key", "since", "until")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    page_token: str
    tenant: str
    action: str
    target: str
    key: str
    since: _timestamp_pb2.Timestamp
    until: _timestamp_pb2.Timestamp
    def __init__(self, page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., tenant: _Optional[str] = ..., action: _Optional[str] = ..., target: _Optional[str] = ..., key: _Optional[str] = ..., since: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ListAuditRecordsResponse(_message.Message):
    __slots__ = ("records", "next_page_token")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[AuditRecord]
    next_page_token: str
    def __init__(self, records: _Optional[_Iterable[_Union[AuditRecord, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class AuditRecord(_message.Message):
    __slots__ = ("sequence", "at", "actor_tenant", "actor_key", "actor_key_name", "address", "action", "target", "before", "after", "target_tenant")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    ACTOR_TENANT_FIELD_NUMBER: _ClassVar[int]
    ACTOR_KEY_FIELD_NUMBER: _ClassVar[int]
    ACTOR_KEY_NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    TARGET_TENANT_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    at: _timestamp_pb2.Timestamp
    actor_tenant: str
    actor_key: str
    actor_key_name: str
    address: str
    action: str
    target: str
    before: _struct_pb2.Struct
    after: _struct_pb2.Struct
    target_tenant: str
    def __init__(self, sequence: _Optional[int] = ..., at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., actor_tenant: _Optional[str] = ..., actor_key: _Optional[str] = ..., actor_key_name: _Optional[str] = ..., address: _Optional[str] = ..., action: _Optional[str] = ..., target: _Optional[str] = ..., before: _Optional[_Union[_struct_pb2.Struct, _Mapping]] = ..., after: _Optional[_Union[_struct_pb2.Struct, _Mapping]] = ..., target_tenant: _Optional[str] = ...) -> None: ...

class ListUsageRequest(_message.Message):
    __slots__ = ("tenant", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListUsageResponse(_message.Message):
    __slots__ = ("tenants", "next_page_token")
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenants: _containers.RepeatedCompositeFieldContainer[TenantUsage]
    next_page_token: str
    def __init__(self, tenants: _Optional[_Iterable[_Union[TenantUsage, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class TenantUsage(_message.Message):
    __slots__ = ("tenant", "number", "lock_ms", "grants", "writes", "reads", "quotas", "refusals", "ended", "wait", "hold", "handover", "timeouts", "failed", "partial", "cluster", "restored_ms", "renewal_rate")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LOCK_MS_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    REFUSALS_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    HOLD_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUTS_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    RESTORED_MS_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_RATE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    number: int
    lock_ms: int
    grants: int
    writes: int
    reads: int
    quotas: _containers.RepeatedCompositeFieldContainer[QuotaUse]
    refusals: _containers.RepeatedCompositeFieldContainer[NamedCount]
    ended: _containers.RepeatedCompositeFieldContainer[NamedCount]
    wait: Percentiles
    hold: Percentiles
    handover: Percentiles
    timeouts: int
    failed: _containers.RepeatedCompositeFieldContainer[NamedCount]
    partial: _containers.RepeatedScalarFieldContainer[str]
    cluster: str
    restored_ms: int
    renewal_rate: float
    def __init__(self, tenant: _Optional[str] = ..., number: _Optional[int] = ..., lock_ms: _Optional[int] = ..., grants: _Optional[int] = ..., writes: _Optional[int] = ..., reads: _Optional[int] = ..., quotas: _Optional[_Iterable[_Union[QuotaUse, _Mapping]]] = ..., refusals: _Optional[_Iterable[_Union[NamedCount, _Mapping]]] = ..., ended: _Optional[_Iterable[_Union[NamedCount, _Mapping]]] = ..., wait: _Optional[_Union[Percentiles, _Mapping]] = ..., hold: _Optional[_Union[Percentiles, _Mapping]] = ..., handover: _Optional[_Union[Percentiles, _Mapping]] = ..., timeouts: _Optional[int] = ..., failed: _Optional[_Iterable[_Union[NamedCount, _Mapping]]] = ..., partial: _Optional[_Iterable[str]] = ..., cluster: _Optional[str] = ..., restored_ms: _Optional[int] = ..., renewal_rate: _Optional[float] = ...) -> None: ...

class ListUsageDaysRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListUsageDaysResponse(_message.Message):
    __slots__ = ("days", "next_page_token")
    DAYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    days: _containers.RepeatedCompositeFieldContainer[UsageDay]
    next_page_token: str
    def __init__(self, days: _Optional[_Iterable[_Union[UsageDay, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class UsageDay(_message.Message):
    __slots__ = ("tenant", "number", "created_ms", "display", "deleted", "day", "from_ms", "to_ms", "lock_ms", "grants", "writes", "reads", "flags")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    DISPLAY_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    DAY_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    LOCK_MS_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    number: int
    created_ms: int
    display: str
    deleted: bool
    day: str
    from_ms: int
    to_ms: int
    lock_ms: int
    grants: int
    writes: int
    reads: int
    flags: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, tenant: _Optional[str] = ..., number: _Optional[int] = ..., created_ms: _Optional[int] = ..., display: _Optional[str] = ..., deleted: _Optional[bool] = ..., day: _Optional[str] = ..., from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., lock_ms: _Optional[int] = ..., grants: _Optional[int] = ..., writes: _Optional[int] = ..., reads: _Optional[int] = ..., flags: _Optional[_Iterable[str]] = ...) -> None: ...

class ListClusterEventsRequest(_message.Message):
    __slots__ = ("since_ms", "until_ms", "page_size", "page_token")
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    since_ms: int
    until_ms: int
    page_size: int
    page_token: str
    def __init__(self, since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListClusterEventsResponse(_message.Message):
    __slots__ = ("events", "next_page_token")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[ClusterEvent]
    next_page_token: str
    def __init__(self, events: _Optional[_Iterable[_Union[ClusterEvent, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ClusterEvent(_message.Message):
    __slots__ = ("from_ms", "to_ms", "kind", "text", "count")
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    kind: str
    text: str
    count: int
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., kind: _Optional[str] = ..., text: _Optional[str] = ..., count: _Optional[int] = ...) -> None: ...

class QuotaUse(_message.Message):
    __slots__ = ("name", "used", "limit")
    NAME_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    name: str
    used: int
    limit: int
    def __init__(self, name: _Optional[str] = ..., used: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class NamedCount(_message.Message):
    __slots__ = ("name", "count")
    NAME_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    name: str
    count: int
    def __init__(self, name: _Optional[str] = ..., count: _Optional[int] = ...) -> None: ...

class Percentiles(_message.Message):
    __slots__ = ("count", "p50", "p99")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    P50_FIELD_NUMBER: _ClassVar[int]
    P99_FIELD_NUMBER: _ClassVar[int]
    count: int
    p50: _duration_pb2.Duration
    p99: _duration_pb2.Duration
    def __init__(self, count: _Optional[int] = ..., p50: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., p99: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class ListKeyUsageRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class ListKeyUsageResponse(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[KeyUsage]
    def __init__(self, keys: _Optional[_Iterable[_Union[KeyUsage, _Mapping]]] = ...) -> None: ...

class KeyUsage(_message.Message):
    __slots__ = ("key", "revoked", "last_used_at", "reads", "writes", "administration", "refused", "addresses")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    LAST_USED_AT_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    ADMINISTRATION_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    key: str
    revoked: bool
    last_used_at: _timestamp_pb2.Timestamp
    reads: int
    writes: int
    administration: int
    refused: int
    addresses: _containers.RepeatedCompositeFieldContainer[AddressUse]
    def __init__(self, key: _Optional[str] = ..., revoked: _Optional[bool] = ..., last_used_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., reads: _Optional[int] = ..., writes: _Optional[int] = ..., administration: _Optional[int] = ..., refused: _Optional[int] = ..., addresses: _Optional[_Iterable[_Union[AddressUse, _Mapping]]] = ...) -> None: ...

class AddressUse(_message.Message):
    __slots__ = ("address", "last_used_at")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LAST_USED_AT_FIELD_NUMBER: _ClassVar[int]
    address: str
    last_used_at: _timestamp_pb2.Timestamp
    def __init__(self, address: _Optional[str] = ..., last_used_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class GetLockHistoryRequest(_message.Message):
    __slots__ = ("tenant", "name", "limit")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    limit: int
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class GetLockHistoryResponse(_message.Message):
    __slots__ = ("tenant", "lock", "waiters", "past")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    PAST_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    lock: _types_pb2.Lock
    waiters: _containers.RepeatedCompositeFieldContainer[Waiter]
    past: _containers.RepeatedCompositeFieldContainer[PastHold]
    def __init__(self, tenant: _Optional[str] = ..., lock: _Optional[_Union[_types_pb2.Lock, _Mapping]] = ..., waiters: _Optional[_Iterable[_Union[Waiter, _Mapping]]] = ..., past: _Optional[_Iterable[_Union[PastHold, _Mapping]]] = ...) -> None: ...

class Waiter(_message.Message):
    __slots__ = ("mode", "permits", "session_id", "metadata", "waited", "tree", "caller")
    MODE_FIELD_NUMBER: _ClassVar[int]
    PERMITS_FIELD_NUMBER: _ClassVar[int]
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    mode: _types_pb2.LockMode
    permits: int
    session_id: str
    metadata: bytes
    waited: _duration_pb2.Duration
    tree: bool
    caller: _types_pb2.Caller
    def __init__(self, mode: _Optional[_Union[_types_pb2.LockMode, str]] = ..., permits: _Optional[int] = ..., session_id: _Optional[str] = ..., metadata: _Optional[bytes] = ..., waited: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., tree: _Optional[bool] = ..., caller: _Optional[_Union[_types_pb2.Caller, _Mapping]] = ...) -> None: ...

class PastHold(_message.Message):
    __slots__ = ("token", "mode", "waited", "held_for", "ended_ago", "reason", "text", "delegated", "caller", "metadata")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    HELD_FOR_FIELD_NUMBER: _ClassVar[int]
    ENDED_AGO_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    DELEGATED_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    token: int
    mode: _types_pb2.LockMode
    waited: _duration_pb2.Duration
    held_for: _duration_pb2.Duration
    ended_ago: _duration_pb2.Duration
    reason: _types_pb2.EndReason
    text: str
    delegated: bool
    caller: _types_pb2.Caller
    metadata: bytes
    def __init__(self, token: _Optional[int] = ..., mode: _Optional[_Union[_types_pb2.LockMode, str]] = ..., waited: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., held_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., ended_ago: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., reason: _Optional[_Union[_types_pb2.EndReason, str]] = ..., text: _Optional[str] = ..., delegated: _Optional[bool] = ..., caller: _Optional[_Union[_types_pb2.Caller, _Mapping]] = ..., metadata: _Optional[bytes] = ...) -> None: ...

class ListContendedLocksRequest(_message.Message):
    __slots__ = ("tenant", "prefix", "limit")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    prefix: str
    limit: int
    def __init__(self, tenant: _Optional[str] = ..., prefix: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListContendedLocksResponse(_message.Message):
    __slots__ = ("locks", "missing_groups")
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    MISSING_GROUPS_FIELD_NUMBER: _ClassVar[int]
    locks: _containers.RepeatedCompositeFieldContainer[ContendedLock]
    missing_groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, locks: _Optional[_Iterable[_Union[ContendedLock, _Mapping]]] = ..., missing_groups: _Optional[_Iterable[int]] = ...) -> None: ...

class ContendedLock(_message.Message):
    __slots__ = ("lock", "waits", "waited", "busy")
    LOCK_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    lock: _types_pb2.Lock
    waits: int
    waited: _duration_pb2.Duration
    busy: int
    def __init__(self, lock: _Optional[_Union[_types_pb2.Lock, _Mapping]] = ..., waits: _Optional[int] = ..., waited: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., busy: _Optional[int] = ...) -> None: ...

class ListLossesRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "prefix", "name", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    prefix: str
    name: str
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., prefix: _Optional[str] = ..., name: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListLossesResponse(_message.Message):
    __slots__ = ("records", "next_page_token", "dropped", "gaps")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[LockRecord]
    next_page_token: str
    dropped: int
    gaps: _containers.RepeatedCompositeFieldContainer[HistoryGap]
    def __init__(self, records: _Optional[_Iterable[_Union[LockRecord, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., dropped: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[HistoryGap, _Mapping]]] = ...) -> None: ...

class ListTimeoutsRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "prefix", "name", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    prefix: str
    name: str
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., prefix: _Optional[str] = ..., name: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListTimeoutsResponse(_message.Message):
    __slots__ = ("records", "next_page_token", "dropped", "gaps")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[LockRecord]
    next_page_token: str
    dropped: int
    gaps: _containers.RepeatedCompositeFieldContainer[HistoryGap]
    def __init__(self, records: _Optional[_Iterable[_Union[LockRecord, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., dropped: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[HistoryGap, _Mapping]]] = ...) -> None: ...

class LockRecord(_message.Message):
    __slots__ = ("tenant", "name", "at_ms", "reason", "detail", "took_ms", "holder", "token", "holder_client", "holder_key", "waiter", "waiter_client", "waiter_key", "trace_id", "outage")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    TOOK_MS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    HOLDER_CLIENT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_KEY_FIELD_NUMBER: _ClassVar[int]
    WAITER_FIELD_NUMBER: _ClassVar[int]
    WAITER_CLIENT_FIELD_NUMBER: _ClassVar[int]
    WAITER_KEY_FIELD_NUMBER: _ClassVar[int]
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    at_ms: int
    reason: str
    detail: str
    took_ms: int
    holder: str
    token: int
    holder_client: int
    holder_key: str
    waiter: str
    waiter_client: int
    waiter_key: str
    trace_id: str
    outage: Outage
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ..., at_ms: _Optional[int] = ..., reason: _Optional[str] = ..., detail: _Optional[str] = ..., took_ms: _Optional[int] = ..., holder: _Optional[str] = ..., token: _Optional[int] = ..., holder_client: _Optional[int] = ..., holder_key: _Optional[str] = ..., waiter: _Optional[str] = ..., waiter_client: _Optional[int] = ..., waiter_key: _Optional[str] = ..., trace_id: _Optional[str] = ..., outage: _Optional[_Union[Outage, _Mapping]] = ...) -> None: ...

class Outage(_message.Message):
    __slots__ = ("cause", "from_ms", "to_ms")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    cause: str
    from_ms: int
    to_ms: int
    def __init__(self, cause: _Optional[str] = ..., from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ...) -> None: ...

class ListJobsRequest(_message.Message):
    __slots__ = ("tenant", "prefix", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    prefix: str
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., prefix: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListJobsResponse(_message.Message):
    __slots__ = ("jobs", "next_page_token", "missing_groups")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MISSING_GROUPS_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[JobInfo]
    next_page_token: str
    missing_groups: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, jobs: _Optional[_Iterable[_Union[JobInfo, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., missing_groups: _Optional[_Iterable[int]] = ...) -> None: ...

class JobInfo(_message.Message):
    __slots__ = ("name", "outcome", "running", "overdue", "started_ms", "window_ms", "overdue_ms", "host")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_MS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    name: str
    outcome: str
    running: bool
    overdue: bool
    started_ms: int
    window_ms: int
    overdue_ms: int
    host: str
    def __init__(self, name: _Optional[str] = ..., outcome: _Optional[str] = ..., running: _Optional[bool] = ..., overdue: _Optional[bool] = ..., started_ms: _Optional[int] = ..., window_ms: _Optional[int] = ..., overdue_ms: _Optional[int] = ..., host: _Optional[str] = ...) -> None: ...

class ListRunsRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "prefix", "name", "page_size", "page_token", "failed")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    prefix: str
    name: str
    page_size: int
    page_token: str
    failed: bool
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., prefix: _Optional[str] = ..., name: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., failed: _Optional[bool] = ...) -> None: ...

class ListRunsResponse(_message.Message):
    __slots__ = ("runs", "next_page_token", "dropped", "gaps", "recording")
    RUNS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    RECORDING_FIELD_NUMBER: _ClassVar[int]
    runs: _containers.RepeatedCompositeFieldContainer[JobRun]
    next_page_token: str
    dropped: int
    gaps: _containers.RepeatedCompositeFieldContainer[HistoryGap]
    recording: bool
    def __init__(self, runs: _Optional[_Iterable[_Union[JobRun, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., dropped: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[HistoryGap, _Mapping]]] = ..., recording: _Optional[bool] = ...) -> None: ...

class JobRun(_message.Message):
    __slots__ = ("name", "outcome", "window_ms", "started_ms", "took_ms", "host", "holder", "token", "detail")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    TOOK_MS_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    name: str
    outcome: str
    window_ms: int
    started_ms: int
    took_ms: int
    host: str
    holder: str
    token: int
    detail: str
    def __init__(self, name: _Optional[str] = ..., outcome: _Optional[str] = ..., window_ms: _Optional[int] = ..., started_ms: _Optional[int] = ..., took_ms: _Optional[int] = ..., host: _Optional[str] = ..., holder: _Optional[str] = ..., token: _Optional[int] = ..., detail: _Optional[str] = ...) -> None: ...

class ListTracesRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "prefix", "name", "id", "only", "min_ms", "order", "limit")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ONLY_FIELD_NUMBER: _ClassVar[int]
    MIN_MS_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    prefix: str
    name: str
    id: str
    only: str
    min_ms: float
    order: str
    limit: int
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., prefix: _Optional[str] = ..., name: _Optional[str] = ..., id: _Optional[str] = ..., only: _Optional[str] = ..., min_ms: _Optional[float] = ..., order: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListTracesResponse(_message.Message):
    __slots__ = ("traces", "more", "note")
    TRACES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    traces: _containers.RepeatedCompositeFieldContainer[TraceDetail]
    more: bool
    note: str
    def __init__(self, traces: _Optional[_Iterable[_Union[TraceDetail, _Mapping]]] = ..., more: _Optional[bool] = ..., note: _Optional[str] = ...) -> None: ...

class TraceDetail(_message.Message):
    __slots__ = ("tenant", "trace_id", "span_id", "request_id", "tracestate", "name", "front", "lock", "outcome", "contended", "failed", "at_ms", "took_ms", "spans", "router", "holder")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    SPAN_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TRACESTATE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    FRONT_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    CONTENDED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    TOOK_MS_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    ROUTER_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    trace_id: str
    span_id: str
    request_id: str
    tracestate: str
    name: str
    front: str
    lock: str
    outcome: str
    contended: bool
    failed: bool
    at_ms: int
    took_ms: float
    spans: _containers.RepeatedCompositeFieldContainer[SpanDetail]
    router: str
    holder: str
    def __init__(self, tenant: _Optional[str] = ..., trace_id: _Optional[str] = ..., span_id: _Optional[str] = ..., request_id: _Optional[str] = ..., tracestate: _Optional[str] = ..., name: _Optional[str] = ..., front: _Optional[str] = ..., lock: _Optional[str] = ..., outcome: _Optional[str] = ..., contended: _Optional[bool] = ..., failed: _Optional[bool] = ..., at_ms: _Optional[int] = ..., took_ms: _Optional[float] = ..., spans: _Optional[_Iterable[_Union[SpanDetail, _Mapping]]] = ..., router: _Optional[str] = ..., holder: _Optional[str] = ...) -> None: ...

class SpanDetail(_message.Message):
    __slots__ = ("id", "parent", "name", "service", "instance", "start_ms", "took_ms", "attributes", "error")
    ID_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    START_MS_FIELD_NUMBER: _ClassVar[int]
    TOOK_MS_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    id: str
    parent: int
    name: str
    service: str
    instance: str
    start_ms: float
    took_ms: float
    attributes: _struct_pb2.Struct
    error: str
    def __init__(self, id: _Optional[str] = ..., parent: _Optional[int] = ..., name: _Optional[str] = ..., service: _Optional[str] = ..., instance: _Optional[str] = ..., start_ms: _Optional[float] = ..., took_ms: _Optional[float] = ..., attributes: _Optional[_Union[_struct_pb2.Struct, _Mapping]] = ..., error: _Optional[str] = ...) -> None: ...

class ListStatsRequest(_message.Message):
    __slots__ = ("tenant", "since_ms", "until_ms", "prefix")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    since_ms: int
    until_ms: int
    prefix: str
    def __init__(self, tenant: _Optional[str] = ..., since_ms: _Optional[int] = ..., until_ms: _Optional[int] = ..., prefix: _Optional[str] = ...) -> None: ...

class ListStatsResponse(_message.Message):
    __slots__ = ("tenant", "step_ms", "points", "total", "contended", "gaps", "request_bounds_ms", "duration_bounds_ms")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    CONTENDED_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_BOUNDS_MS_FIELD_NUMBER: _ClassVar[int]
    DURATION_BOUNDS_MS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    step_ms: int
    points: _containers.RepeatedCompositeFieldContainer[StatsPoint]
    total: StatsPoint
    contended: _containers.RepeatedCompositeFieldContainer[ContendedName]
    gaps: _containers.RepeatedCompositeFieldContainer[HistoryGap]
    request_bounds_ms: _containers.RepeatedScalarFieldContainer[float]
    duration_bounds_ms: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, tenant: _Optional[str] = ..., step_ms: _Optional[int] = ..., points: _Optional[_Iterable[_Union[StatsPoint, _Mapping]]] = ..., total: _Optional[_Union[StatsPoint, _Mapping]] = ..., contended: _Optional[_Iterable[_Union[ContendedName, _Mapping]]] = ..., gaps: _Optional[_Iterable[_Union[HistoryGap, _Mapping]]] = ..., request_bounds_ms: _Optional[_Iterable[float]] = ..., duration_bounds_ms: _Optional[_Iterable[float]] = ...) -> None: ...

class StatsPoint(_message.Message):
    __slots__ = ("at_ms", "covered_ms", "operations", "grants", "refusals", "timeouts", "losses", "peak", "request", "wait", "hold")
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    COVERED_MS_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    REFUSALS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUTS_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    PEAK_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    HOLD_FIELD_NUMBER: _ClassVar[int]
    at_ms: int
    covered_ms: int
    operations: int
    grants: int
    refusals: _containers.RepeatedCompositeFieldContainer[NamedCount]
    timeouts: int
    losses: int
    peak: PeakUse
    request: Histogram
    wait: Histogram
    hold: Histogram
    def __init__(self, at_ms: _Optional[int] = ..., covered_ms: _Optional[int] = ..., operations: _Optional[int] = ..., grants: _Optional[int] = ..., refusals: _Optional[_Iterable[_Union[NamedCount, _Mapping]]] = ..., timeouts: _Optional[int] = ..., losses: _Optional[int] = ..., peak: _Optional[_Union[PeakUse, _Mapping]] = ..., request: _Optional[_Union[Histogram, _Mapping]] = ..., wait: _Optional[_Union[Histogram, _Mapping]] = ..., hold: _Optional[_Union[Histogram, _Mapping]] = ...) -> None: ...

class PeakUse(_message.Message):
    __slots__ = ("held", "locks", "waiters", "sessions")
    HELD_FIELD_NUMBER: _ClassVar[int]
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    held: int
    locks: int
    waiters: int
    sessions: int
    def __init__(self, held: _Optional[int] = ..., locks: _Optional[int] = ..., waiters: _Optional[int] = ..., sessions: _Optional[int] = ...) -> None: ...

class Histogram(_message.Message):
    __slots__ = ("count", "p50_ms", "p99_ms", "buckets")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    P50_MS_FIELD_NUMBER: _ClassVar[int]
    P99_MS_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    count: int
    p50_ms: float
    p99_ms: float
    buckets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, count: _Optional[int] = ..., p50_ms: _Optional[float] = ..., p99_ms: _Optional[float] = ..., buckets: _Optional[_Iterable[int]] = ...) -> None: ...

class ContendedName(_message.Message):
    __slots__ = ("name", "waits", "waited_ms", "busy")
    NAME_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    name: str
    waits: int
    waited_ms: int
    busy: int
    def __init__(self, name: _Optional[str] = ..., waits: _Optional[int] = ..., waited_ms: _Optional[int] = ..., busy: _Optional[int] = ...) -> None: ...

class HistoryGap(_message.Message):
    __slots__ = ("from_ms", "to_ms", "cause")
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    cause: str
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., cause: _Optional[str] = ...) -> None: ...

class ListDeadlocksRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class ListDeadlocksResponse(_message.Message):
    __slots__ = ("deadlocks",)
    DEADLOCKS_FIELD_NUMBER: _ClassVar[int]
    deadlocks: _containers.RepeatedCompositeFieldContainer[Deadlock]
    def __init__(self, deadlocks: _Optional[_Iterable[_Union[Deadlock, _Mapping]]] = ...) -> None: ...

class Deadlock(_message.Message):
    __slots__ = ("id", "detect_time", "ended", "waiters", "omitted")
    ID_FIELD_NUMBER: _ClassVar[int]
    DETECT_TIME_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    OMITTED_FIELD_NUMBER: _ClassVar[int]
    id: str
    detect_time: _timestamp_pb2.Timestamp
    ended: bool
    waiters: _containers.RepeatedCompositeFieldContainer[DeadlockWaiter]
    omitted: int
    def __init__(self, id: _Optional[str] = ..., detect_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., ended: _Optional[bool] = ..., waiters: _Optional[_Iterable[_Union[DeadlockWaiter, _Mapping]]] = ..., omitted: _Optional[int] = ...) -> None: ...

class DeadlockWaiter(_message.Message):
    __slots__ = ("waits_for", "holds", "process", "task", "address", "waited", "failed")
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    waits_for: str
    holds: _containers.RepeatedScalarFieldContainer[str]
    process: _types_pb2.Process
    task: str
    address: str
    waited: _duration_pb2.Duration
    failed: bool
    def __init__(self, waits_for: _Optional[str] = ..., holds: _Optional[_Iterable[str]] = ..., process: _Optional[_Union[_types_pb2.Process, _Mapping]] = ..., task: _Optional[str] = ..., address: _Optional[str] = ..., waited: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., failed: _Optional[bool] = ...) -> None: ...

class UnmarkLockRequest(_message.Message):
    __slots__ = ("tenant", "name", "reason", "request_id", "checkpoint")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    name: str
    reason: str
    request_id: str
    checkpoint: bool
    def __init__(self, tenant: _Optional[str] = ..., name: _Optional[str] = ..., reason: _Optional[str] = ..., request_id: _Optional[str] = ..., checkpoint: _Optional[bool] = ...) -> None: ...

class UnmarkLockResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterStatusResponse(_message.Message):
    __slots__ = ("routers", "nodes", "troubles", "warnings")
    ROUTERS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    TROUBLES_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    routers: _containers.RepeatedCompositeFieldContainer[ServerHealth]
    nodes: _containers.RepeatedCompositeFieldContainer[ServerHealth]
    troubles: _containers.RepeatedScalarFieldContainer[str]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, routers: _Optional[_Iterable[_Union[ServerHealth, _Mapping]]] = ..., nodes: _Optional[_Iterable[_Union[ServerHealth, _Mapping]]] = ..., troubles: _Optional[_Iterable[str]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ServerHealth(_message.Message):
    __slots__ = ("name", "address", "up")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    UP_FIELD_NUMBER: _ClassVar[int]
    name: str
    address: str
    up: bool
    def __init__(self, name: _Optional[str] = ..., address: _Optional[str] = ..., up: _Optional[bool] = ...) -> None: ...

class Cluster(_message.Message):
    __slots__ = ("cluster", "level", "settled", "wanted", "nodes", "groups", "waiting", "join_tokens", "warnings", "pools")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    JOIN_TOKENS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    POOLS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    level: int
    settled: bool
    wanted: WantedShape
    nodes: _containers.RepeatedCompositeFieldContainer[ClusterNode]
    groups: _containers.RepeatedCompositeFieldContainer[ClusterGroup]
    waiting: _containers.RepeatedCompositeFieldContainer[Obstacle]
    join_tokens: _containers.RepeatedCompositeFieldContainer[JoinToken]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    pools: _containers.RepeatedCompositeFieldContainer[Pool]
    def __init__(self, cluster: _Optional[str] = ..., level: _Optional[int] = ..., settled: _Optional[bool] = ..., wanted: _Optional[_Union[WantedShape, _Mapping]] = ..., nodes: _Optional[_Iterable[_Union[ClusterNode, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[ClusterGroup, _Mapping]]] = ..., waiting: _Optional[_Iterable[_Union[Obstacle, _Mapping]]] = ..., join_tokens: _Optional[_Iterable[_Union[JoinToken, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ..., pools: _Optional[_Iterable[_Union[Pool, _Mapping]]] = ...) -> None: ...

class Pool(_message.Message):
    __slots__ = ("name", "groups", "wanted_groups", "leader_zone", "tenants", "ready", "settled", "for_new_tenants")
    NAME_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    WANTED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    FOR_NEW_TENANTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    groups: _containers.RepeatedScalarFieldContainer[int]
    wanted_groups: int
    leader_zone: str
    tenants: int
    ready: bool
    settled: bool
    for_new_tenants: bool
    def __init__(self, name: _Optional[str] = ..., groups: _Optional[_Iterable[int]] = ..., wanted_groups: _Optional[int] = ..., leader_zone: _Optional[str] = ..., tenants: _Optional[int] = ..., ready: _Optional[bool] = ..., settled: _Optional[bool] = ..., for_new_tenants: _Optional[bool] = ...) -> None: ...

class WantedShape(_message.Message):
    __slots__ = ("groups", "replicas", "leader_zone")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    groups: int
    replicas: int
    leader_zone: str
    def __init__(self, groups: _Optional[int] = ..., replicas: _Optional[int] = ..., leader_zone: _Optional[str] = ...) -> None: ...

class ClusterNode(_message.Message):
    __slots__ = ("node", "address", "zone", "state", "up", "slow", "replicas", "leads")
    NODE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    UP_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    node: int
    address: str
    zone: str
    state: str
    up: bool
    slow: bool
    replicas: int
    leads: int
    def __init__(self, node: _Optional[int] = ..., address: _Optional[str] = ..., zone: _Optional[str] = ..., state: _Optional[str] = ..., up: _Optional[bool] = ..., slow: _Optional[bool] = ..., replicas: _Optional[int] = ..., leads: _Optional[int] = ...) -> None: ...

class ClusterGroup(_message.Message):
    __slots__ = ("group", "leader", "voters", "learners", "slots", "wanted_slots", "pool", "stragglers")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    WANTED_SLOTS_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    STRAGGLERS_FIELD_NUMBER: _ClassVar[int]
    group: int
    leader: int
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    slots: int
    wanted_slots: int
    pool: str
    stragglers: int
    def __init__(self, group: _Optional[int] = ..., leader: _Optional[int] = ..., voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ..., slots: _Optional[int] = ..., wanted_slots: _Optional[int] = ..., pool: _Optional[str] = ..., stragglers: _Optional[int] = ...) -> None: ...

class Obstacle(_message.Message):
    __slots__ = ("group", "reason", "detail", "pool")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    group: int
    reason: str
    detail: str
    pool: str
    def __init__(self, group: _Optional[int] = ..., reason: _Optional[str] = ..., detail: _Optional[str] = ..., pool: _Optional[str] = ...) -> None: ...

class JoinToken(_message.Message):
    __slots__ = ("id", "expires_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    expires_ms: int
    def __init__(self, id: _Optional[str] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class GetClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterResponse(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: Cluster
    def __init__(self, cluster: _Optional[_Union[Cluster, _Mapping]] = ...) -> None: ...

class UpdateClusterRequest(_message.Message):
    __slots__ = ("request_id", "replicas", "leader_zone", "groups", "pause_ms", "pool", "new_tenant_pool", "refuse_old_clients")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    NEW_TENANT_POOL_FIELD_NUMBER: _ClassVar[int]
    REFUSE_OLD_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    replicas: int
    leader_zone: str
    groups: int
    pause_ms: int
    pool: str
    new_tenant_pool: str
    refuse_old_clients: bool
    def __init__(self, request_id: _Optional[str] = ..., replicas: _Optional[int] = ..., leader_zone: _Optional[str] = ..., groups: _Optional[int] = ..., pause_ms: _Optional[int] = ..., pool: _Optional[str] = ..., new_tenant_pool: _Optional[str] = ..., refuse_old_clients: _Optional[bool] = ...) -> None: ...

class UpdateClusterResponse(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: Cluster
    def __init__(self, cluster: _Optional[_Union[Cluster, _Mapping]] = ...) -> None: ...

class CreatePoolRequest(_message.Message):
    __slots__ = ("request_id", "name", "groups", "leader_zone")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    LEADER_ZONE_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    name: str
    groups: int
    leader_zone: str
    def __init__(self, request_id: _Optional[str] = ..., name: _Optional[str] = ..., groups: _Optional[int] = ..., leader_zone: _Optional[str] = ...) -> None: ...

class CreatePoolResponse(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: Cluster
    def __init__(self, cluster: _Optional[_Union[Cluster, _Mapping]] = ...) -> None: ...

class ListPoolsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListPoolsResponse(_message.Message):
    __slots__ = ("pools",)
    POOLS_FIELD_NUMBER: _ClassVar[int]
    pools: _containers.RepeatedCompositeFieldContainer[Pool]
    def __init__(self, pools: _Optional[_Iterable[_Union[Pool, _Mapping]]] = ...) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("request_id", "node", "cancel")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    node: int
    cancel: bool
    def __init__(self, request_id: _Optional[str] = ..., node: _Optional[int] = ..., cancel: _Optional[bool] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: Cluster
    def __init__(self, cluster: _Optional[_Union[Cluster, _Mapping]] = ...) -> None: ...

class CreateJoinTokenRequest(_message.Message):
    __slots__ = ("request_id", "ttl", "never_expires")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    NEVER_EXPIRES_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    ttl: _duration_pb2.Duration
    never_expires: bool
    def __init__(self, request_id: _Optional[str] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., never_expires: _Optional[bool] = ...) -> None: ...

class CreateJoinTokenResponse(_message.Message):
    __slots__ = ("id", "token", "expires_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    id: str
    token: str
    expires_ms: int
    def __init__(self, id: _Optional[str] = ..., token: _Optional[str] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class RevokeJoinTokenRequest(_message.Message):
    __slots__ = ("request_id", "id")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    request_id: str
    id: str
    def __init__(self, request_id: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class RevokeJoinTokenResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
