"""Tenants and API keys: validation, exactly-once changes, and the audit record of each change.

This module is part of the meta machine. It checks permissions against the state at the time the change is applied, so a
key revoked in an earlier entry is rejected even if the router still considered it valid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import msgspec

from holdfast_common.protocol.changes import (
    CHANGE_ID_BYTES,
    Action,
    AuditRecord,
    Change,
    Changed,
    CreateExpiringKey,
    CreateJoinToken,
    CreateKey,
    CreateTenant,
    CreateTenantInPool,
    DeleteTenant,
    LayoutAction,
    Note,
    ResumeTenant,
    RevokeKey,
    RotateKey,
    RotateKeyWithExpiry,
    SetTenant,
    SuspendTenant,
    SuspendTenantWithReason,
)
from holdfast_common.protocol.errors import Code, Conflict, Forbidden, HoldfastError, InvalidArgument, NotFound
from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.key_expiry import (
    LAST_PERMANENT_KEY_TEXT,
    NO_EXPIRY,
    NO_ROOM_TEXT,
    KeyExpiry,
    check_key_durations,
)
from holdfast_common.protocol.levels import PORTABLE_TEXT_LEVEL, SEPARATE_TENANTS_LEVEL, TENANTS_ROLE_LEVEL
from holdfast_common.protocol.limits import (
    CHANGES_REMEMBERED_ALL_MAX,
    CHANGES_REMEMBERED_MAX,
    DISPLAY_BYTES_MAX,
    KEY_NAME_BYTES_MAX,
    KEY_PREFIX_BYTES_MAX,
    KEYS_MAX,
    KEYS_PER_TENANT_MAX,
    PLAN_BYTES_MAX,
    REASON_BYTES_MAX,
    TENANTS_MAX,
)
from holdfast_common.protocol.security.api_keys import DIGEST_BYTES, ID_CHARS, SALT_BYTES
from holdfast_common.protocol.tenant_rules import (
    DISPLAY_LABEL,
    check_label,
    check_quotas,
    check_tenant_id,
    check_weight,
)
from holdfast_common.protocol.tenants import DEFAULT_POOL, OPERATOR, ApiKey, KeyRole, Tenant, TenantState

from ..failures import attribute
from .audit import Audit, AuditEntry, AuditFields, Retention, describe_key, describe_tenant
from .key_expiries import KeyExpiries, requested_end_ms
from .layout import LayoutState
from .text_rules import TextRules, quoted

_NEWEST_RULES: Final = TextRules()


def check_text(
    label: str, text: str, bytes_max: int, rules: TextRules = _NEWEST_RULES, *, stored: bool = False
) -> None:
    if rules.level >= PORTABLE_TEXT_LEVEL:
        check_label(label, text, bytes_max)
    elif len(text.encode()) > bytes_max or not rules.is_label(text, stored=stored):
        raise InvalidArgument(f"{label} is printable text of at most {bytes_max} bytes")


def check_display(text: str, rules: TextRules = _NEWEST_RULES, *, stored: bool = False) -> None:
    check_text(DISPLAY_LABEL, text, DISPLAY_BYTES_MAX, rules, stored=stored)


def check_plan(text: str, rules: TextRules = _NEWEST_RULES, *, stored: bool = False) -> None:
    """Validate the form of a plan name. Only routers know which plans exist."""
    check_text("a plan's name", text, PLAN_BYTES_MAX, rules, stored=stored)


def check_key(key: ApiKey, rules: TextRules = _NEWEST_RULES, *, stored: bool = False) -> None:
    check_text("a key's name", key.name, KEY_NAME_BYTES_MAX, rules, stored=stored)
    check_text("a key's prefix", key.prefix, KEY_PREFIX_BYTES_MAX, rules, stored=stored)
    roles = [role for role in KeyRole if role != KeyRole.TENANTS or rules.level >= TENANTS_ROLE_LEVEL]
    if key.role not in roles:
        raise InvalidArgument(f"a key's role is one of {', '.join(roles)}")
    if len(key.id) != ID_CHARS or len(key.salt) != SALT_BYTES or len(key.digest) != DIGEST_BYTES:
        raise InvalidArgument("this is no API key")


replace = msgspec.structs.replace
ID_CHARS_SHOWN_MAX: Final = 64
"""The maximum number of characters of an unknown name that are quoted in an error message. The limit exists because
callers can send any string."""


# Snapshots store this row and the following ones by position. Any change to their fields needs a new level.
class _NextRow(msgspec.Struct, array_like=True, tag=0):
    next_number: int
    audit_seq: int


class _TenantRow(msgspec.Struct, array_like=True, tag=1):
    tenant: Tenant
    # From level 2 on:
    counted: int = 0


class _AuditRow(msgspec.Struct, array_like=True, tag=2):
    record: AuditRecord
    # From level 2 on:
    number: int = 0


class _AnswerRow(msgspec.Struct, array_like=True, tag=3):
    id: bytes
    answer: Changed
    # From level 2 on:
    actor: int = 0


class _ExpiryRow(msgspec.Struct, array_like=True, tag=4):
    key: str
    expiry: KeyExpiry


_Row = _NextRow | _TenantRow | _AuditRow | _AnswerRow | _ExpiryRow
_decode_row: Callable[[bytes], _Row] = decoder(_Row)  # type: ignore[arg-type]  # msgspec accepts unions


@dataclass(frozen=True, slots=True)
class _Context:
    """The context of a change that is being applied."""

    change: Change
    version: int
    """The version of the cluster record that will include the change."""
    key: ApiKey | None
    """The API key of the actor (the caller who makes the change), or None if that key no longer exists."""
    actor_tenant: int
    actor_tenant_id: str
    """The id of the actor's tenant. ``actor_tenant`` is that tenant's number. If the actor's API key no longer exists,
    ``actor_tenant_id`` is empty and ``actor_tenant`` is -1."""
    layout: LayoutState


class Tenancy:
    def __init__(self, tenants: Iterable[Tenant], level: int, python: str | None = None) -> None:
        self._level = level
        self.rules = TextRules(level, python)
        self.tenants: dict[int, Tenant] = {}
        self.expiries = KeyExpiries()
        self.next_number = 1
        """The next tenant number. Numbers are never reused."""
        self._answers: dict[bytes, tuple[int, Changed]] = {}
        """The responses to recent changes, by change id and oldest first. Each is stored with the tenant whose
        retention limit it counts against."""
        self._retention = _new_response_retention()
        self._extra_key_count = 0
        """The total number of API keys, not counting each tenant's first key."""
        self._has_changed = False
        self._changed_tenants: set[int] = set()
        self._tenant_by_id: dict[str, int] = {}
        self._tenant_by_key: dict[str, int] = {}
        self._handlers: dict[type, Callable[[Any, Any, _Context], None]] = {
            CreateTenant: self._create_tenant,
            CreateTenantInPool: self._create_tenant,
            SetTenant: self._set_tenant,
            SuspendTenant: self._suspend,
            SuspendTenantWithReason: self._suspend,
            ResumeTenant: self._resume,
            DeleteTenant: self._delete,
            CreateKey: self._create_key,
            CreateExpiringKey: self._create_key,
            RotateKey: self._rotate_key,
            RotateKeyWithExpiry: self._rotate_key,
            RevokeKey: self._revoke_key,
            Note: self._record_note,
        }
        for tenant in tenants:
            self._put(tenant)
            self.next_number = max(self.next_number, tenant.number + 1)
        self.audit = Audit(level, tenant_seqs=dict.fromkeys(self.tenants, 0))

    def upgrade_level(self) -> None:
        """Upgrade the state to level 2. Each tenant's audit records are numbered on from the numbers that the tenant
        has already seen."""
        self._level = SEPARATE_TENANTS_LEVEL
        self.audit = Audit(
            SEPARATE_TENANTS_LEVEL, self.audit.seq, self.audit.tail, dict.fromkeys(self.tenants, self.audit.seq)
        )
        responses, self._answers = self._answers, {}
        self._retention = _new_response_retention()
        for change_id, (_, response) in responses.items():
            self._store_response(change_id, response.tenant, response)

    def ids(self) -> dict[int, str]:
        return {tenant_number: tenant_id for tenant_id, tenant_number in self._tenant_by_id.items()}

    def take_changed_tenants(self) -> set[int]:
        """Return the tenants that were added, changed or deleted since the last call. This is not replicated."""
        tenants, self._changed_tenants = self._changed_tenants, set()
        return tenants

    # Applying changes.

    def change(self, change: Change, version: int, layout: LayoutState) -> tuple[Changed, bool]:
        """Apply a change exactly once. Return the response and whether any tenant or the layout changed.

        If so, the cluster record gets this ``version``. Rejections are remembered too, so that a delayed duplicate of a
        rejected change does not take effect.
        """
        if len(change.id) != CHANGE_ID_BYTES:
            return Changed(0, 0, int(Code.INVALID), f"a change id has {CHANGE_ID_BYTES} bytes"), False
        stored = self._answers.get(change.id)
        if stored is not None:
            return stored[1], False
        self._has_changed = False
        actor = self._charged_tenant(change)
        try:
            tenant_number = self._apply(change, version, layout)
            required_version = self._required_version(tenant_number, version)
            under = change.action.under if isinstance(change.action, Note) else {}
            response = Changed(required_version, tenant_number, key=_created_key_id(change.action), under=under)
        except HoldfastError as error:
            code = error.code if error.code is not None else Code.REJECTED
            response = Changed(0, 0, int(code), str(error))
        self._store_response(change.id, actor, response)
        return response, self._has_changed

    def _required_version(self, tenant_number: int, version: int) -> int:
        """Return the version of the cluster record that a router needs in order to show the result of the change."""
        if self._level >= SEPARATE_TENANTS_LEVEL:
            return version if self._has_changed else version - 1
        tenant = self.tenants.get(tenant_number)
        version_if_deleted = version if self._has_changed else 0
        return tenant.version if tenant is not None else version_if_deleted

    def _charged_tenant(self, change: Change) -> int:
        """Return the tenant whose retention limit the response counts against. At level 1 all tenants share one
        limit."""
        if self._level < SEPARATE_TENANTS_LEVEL:
            return 0
        actor_tenant = self._tenant_by_key.get(change.key)
        if actor_tenant is None and isinstance(change.action, Note):
            return change.action.tenant
        return -1 if actor_tenant is None else actor_tenant

    def _store_response(self, change_id: bytes, actor: int, response: Changed) -> None:
        self._answers[change_id] = (actor, response)
        dropped = self._retention.add(actor, change_id)
        if dropped is not None:
            del self._answers[dropped]

    def _apply(self, change: Change, version: int, layout: LayoutState) -> int:
        """Apply a change and return the number of the affected tenant. All checks run before any state is modified."""
        action = change.action
        tenant_number = self._affected_tenant(change)
        actor_tenant = self._tenant_by_key.get(change.key, -1)
        actor_tenant_id = self.tenants[actor_tenant].id if actor_tenant in self.tenants else ""
        key = self._authorize(change, tenant_number)
        context = _Context(change, version, key, actor_tenant, actor_tenant_id, layout)
        if isinstance(action, LayoutAction):
            target, before, after = layout.change(action, version, change.when_ms)
            self._append_audit(context, tenant_number, target, before, after)
            self._has_changed = before != after or layout.current.version == version
            return tenant_number
        tenant = self.tenants.get(tenant_number)
        if tenant is not None and change.expected not in (0, tenant.version):
            raise Conflict(f"tenant {tenant.id} has changed since: its version is {tenant.version}")
        try:
            self._handlers[type(action)](action, tenant, context)
        except Exception as error:
            attribute(error, tenant_number)
            raise
        return tenant_number

    def _affected_tenant(self, change: Change) -> int:
        """Return the number of the tenant that the change affects."""
        action = change.action
        if isinstance(action, CreateTenant):
            return self.next_number
        if isinstance(action, Note):
            return action.tenant
        if isinstance(action, LayoutAction):
            return OPERATOR
        if isinstance(action, RotateKey | RevokeKey):
            key = action.old if isinstance(action, RotateKey) else action.key
            tenant_number = self._tenant_by_key.get(key)
            if tenant_number is None or not self._may_see(change, tenant_number):
                raise NotFound(f"there is no key {key[:ID_CHARS_SHOWN_MAX]}")
            return tenant_number
        tenant_number = self._tenant_by_id.get(action.tenant)
        if tenant_number is None or not self._may_see(change, tenant_number):
            raise NotFound(f"there is no tenant {action.tenant[:ID_CHARS_SHOWN_MAX]}")
        return tenant_number

    def _may_see(self, change: Change, tenant_number: int) -> bool:
        """Return whether the actor may know that the tenant exists. Only the operator may see other tenants."""
        return self._tenant_by_key.get(change.key) in (OPERATOR, tenant_number)

    def _authorize(self, change: Change, tenant_number: int) -> ApiKey | None:
        """Check the actor's permission and return its key.

        Return None if the key no longer exists and the change only records the outcome of an action that was started
        with that key.
        """
        action = change.action
        actor_tenant = self._tenant_by_key.get(change.key)
        if isinstance(action, Note) and action.outcome:
            return None if actor_tenant is None else self._get_key(actor_tenant, change.key)
        if actor_tenant is None:
            raise Forbidden("this key was revoked")
        if self.expiries[change.key].has_passed(change.when_ms):
            raise Forbidden("this key has expired")
        key, tenant = self._get_key(actor_tenant, change.key), self.tenants[actor_tenant]
        if key.role not in (KeyRole.ADMIN, KeyRole.TENANTS):
            raise Forbidden("this needs a key with role admin")
        if key.role == KeyRole.TENANTS and tenant_number == OPERATOR:
            raise Forbidden("the role tenants cannot change the operator, its keys or the cluster")
        if tenant.state != TenantState.ACTIVE:
            raise Forbidden(f"tenant {tenant.id} is suspended")
        is_key_action = isinstance(action, CreateKey | RotateKey | RevokeKey | Note)
        if actor_tenant != OPERATOR and not (is_key_action and tenant_number == actor_tenant):
            raise Forbidden("this is the operator's to do")
        return key

    def _create_tenant(self, action: CreateTenant, tenant: Tenant | None, context: _Context) -> None:
        check_tenant_id(action.id)
        check_display(action.display, self.rules)
        check_plan(action.plan, self.rules)
        check_weight(action.weight)
        check_quotas(action.quotas)
        if action.id in self._tenant_by_id:
            raise Conflict(f"tenant {action.id} exists already")
        if len(self.tenants) >= TENANTS_MAX:
            raise Conflict(f"there are {TENANTS_MAX} tenants already: delete one that is not used")
        pool = context.layout.pool_for_tenant(action.pool if isinstance(action, CreateTenantInPool) else None)
        keys: tuple[ApiKey, ...] = ()
        if action.key is not None:
            self._check_new_key(action.key)
            keys = (action.key,)
        tenant_number, now = self.next_number, context.change.when_ms
        new = Tenant(
            number=tenant_number,
            id=action.id,
            display=action.display,
            state=TenantState.ACTIVE,
            plan=action.plan,
            weight=action.weight,
            quotas=action.quotas,
            keys=keys,
            created_ms=now,
            changed_ms=now,
            version=context.version if self._level < SEPARATE_TENANTS_LEVEL else 1,
            pool=pool.number,
        )
        self.next_number += 1
        self.audit.tenant_seqs[tenant_number] = 0
        self._put(new)
        after = describe_tenant(new) | ({} if pool.number == DEFAULT_POOL else {"pool": pool.name})
        self._append_audit(context, tenant_number, f"tenant {action.id}", {}, after)

    def _set_tenant(self, action: SetTenant, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        unknown = action.quotas.keys() - set(tenant.quotas.__struct_fields__)
        if unknown:
            raise InvalidArgument(f"there is no quota {min(unknown)[:ID_CHARS_SHOWN_MAX]}")
        after = replace(
            tenant,
            display=tenant.display if action.display is None else action.display,
            plan=tenant.plan if action.plan is None else action.plan,
            weight=tenant.weight if action.weight is None else action.weight,
            quotas=replace(tenant.quotas, **action.quotas),
        )
        check_display(after.display, self.rules, stored=after.display == tenant.display)
        check_plan(after.plan, self.rules, stored=after.plan == tenant.plan)
        check_weight(after.weight)
        check_quotas(after.quotas)
        self._update_tenant(tenant, after, context)

    def _suspend(self, action: SuspendTenant, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        if tenant.number == OPERATOR:
            raise Conflict("the operator cannot be suspended: nobody could undo it")
        reason = action.reason if isinstance(action, SuspendTenantWithReason) else ""
        check_label("reason", reason, REASON_BYTES_MAX)
        self._update_tenant(tenant, replace(tenant, state=TenantState.SUSPENDED, suspension_reason=reason), context)

    def _resume(self, action: ResumeTenant, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        self._update_tenant(tenant, replace(tenant, state=TenantState.ACTIVE, suspension_reason=""), context)

    def _delete(self, action: DeleteTenant, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        if tenant.state != TenantState.SUSPENDED:
            raise Conflict(f"tenant {tenant.id} is {tenant.state}: suspend it first")
        self._remove(tenant)
        for key in tenant.keys:
            self.expiries.pop(key.id, None)
        del self.audit.tenant_seqs[tenant.number]
        self._append_audit(context, tenant.number, f"tenant {tenant.id}", describe_tenant(tenant), {})

    def _create_key(self, action: CreateKey, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        key, now_ms = action.key, context.change.when_ms
        expires_in_ms = None
        if isinstance(action, CreateExpiringKey):
            key, expires_in_ms = replace(key, created_ms=now_ms), action.expires_in_ms
        check_key_durations(expires_in_ms)
        self._check_new_key(key)
        self._check_prefix(context.key, key.prefix)
        dropped = self._keys_to_evict(tenant, now_ms)
        if tenant.number == OPERATOR and (key.role == KeyRole.LOCKS or key.prefix):
            roles = "admin, tenants or read" if self.rules.level >= TENANTS_ROLE_LEVEL else "admin or read"
            raise InvalidArgument(f"the operator's keys take no locks: their role is {roles}, without a prefix")
        if tenant.number != OPERATOR and key.role == KeyRole.TENANTS:
            raise InvalidArgument(f"the role tenants needs the tenant operator, got {tenant.id}")
        expiry = KeyExpiry(requested_end_ms(expires_in_ms, now_ms, self._lifetime_limit_ms(tenant, context)))
        self._set_keys(tenant, (*tenant.keys, key), {key.id: expiry}, context)
        self._drop_keys(dropped, context)
        self._append_audit(context, tenant.number, f"key {key.id}", {}, self._view_of_key(key))

    def _rotate_key(self, action: RotateKey, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        old, now_ms = self._get_key(tenant.number, action.old), context.change.when_ms
        new = replace(old, id=action.id, salt=action.salt, digest=action.digest, created_ms=now_ms)
        overlap_ms, expires_in_ms = 0, None
        if isinstance(action, RotateKeyWithExpiry):
            overlap_ms, expires_in_ms = action.overlap_ms, action.expires_in_ms
        check_key_durations(expires_in_ms, overlap_ms)
        self._check_new_key(new, stored=True)
        self._check_prefix(context.key, old.prefix)
        limit_ms = self._lifetime_limit_ms(tenant, context)
        if expires_in_ms is None:
            end_ms = self.expiries.inherited_end_ms(old, now_ms, limit_ms, self.rules.level)
        else:
            end_ms = requested_end_ms(expires_in_ms, now_ms, limit_ms)
        before = self._view_of_key(old)
        overlap = self.expiries.after_overlap(old, overlap_ms, now_ms)
        if overlap is None:
            keys = tuple(new if key.id == old.id else key for key in tenant.keys)
            self._set_keys(tenant, keys, {new.id: KeyExpiry(end_ms)}, context)
        else:
            dropped = self._keys_to_evict(tenant, now_ms)
            expiries = {old.id: overlap, new.id: KeyExpiry(end_ms, origin=overlap.origin or old.id)}
            self._set_keys(tenant, (*tenant.keys, new), expiries, context)
            self._drop_keys(dropped, context)
        after = self._view_of_key(new)
        if (old_expires_ms := self.expiries[old.id].expires_ms) is not None:
            after["old_key_expires_ms"] = old_expires_ms
        self._append_audit(context, tenant.number, f"key {old.id}", before, after)

    def _revoke_key(self, action: RevokeKey, tenant: Tenant | None, context: _Context) -> None:
        assert tenant is not None
        old = self._get_key(tenant.number, action.key)
        self._check_prefix(context.key, old.prefix)
        before = self._view_of_key(old)
        self._drop_keys([old.id], context)
        self._append_audit(context, tenant.number, f"key {old.id}", before, {})

    def _record_note(self, action: Note, tenant: Tenant | None, context: _Context) -> None:
        """Write an action that happens outside the meta group, such as breaking a lock, to the audit log."""
        after: AuditFields = {"outcome": action.outcome} if action.outcome else {}
        before: AuditFields = {**action.before}
        self._append_audit(context, action.tenant, action.target, before, {**action.detail, **after}, action.action)

    # Helpers.

    def _check_new_key(self, key: ApiKey, *, stored: bool = False) -> None:
        check_key(key, self.rules, stored=stored)
        if key.id in self._tenant_by_key:
            raise Conflict("this key id is taken: make another key")

    def _set_keys(
        self, tenant: Tenant, keys: tuple[ApiKey, ...], changed: dict[str, KeyExpiry], context: _Context
    ) -> None:
        """Replace a tenant's keys and some of their expiries, unless that would lock the operator out."""
        expiries = {key.id: changed.get(key.id, self.expiries[key.id]) for key in keys}
        if tenant.number == OPERATOR:
            _check_operator_access([expiries[key.id] for key in keys if key.role == KeyRole.ADMIN])
        for key in tenant.keys:
            self.expiries.pop(key.id, None)
        self.expiries.update((key, expiry) for key, expiry in expiries.items() if expiry != NO_EXPIRY)
        self._put(self._with_new_version(replace(tenant, keys=keys), context))

    def _drop_keys(self, ids: list[str], context: _Context) -> None:
        """Remove keys that belong to one tenant."""
        if ids:
            owner = self.tenants[self._tenant_by_key[ids[0]]]
            self._set_keys(owner, tuple(key for key in owner.keys if key.id not in ids), {}, context)

    def _view_of_key(self, key: ApiKey) -> AuditFields:
        expires_ms = self.expiries[key.id].expires_ms
        return describe_key(key) if expires_ms is None else {**describe_key(key), "expires_ms": expires_ms}

    def _lifetime_limit_ms(self, tenant: Tenant, context: _Context) -> int | None:
        """Return the latest expiry that the actor may give a key, so that it cannot prolong its own access.

        An overlap does not lower the limit: a key must be able to repeat its own rotation after a lost response.
        """
        return self.expiries[context.change.key].lifetime_end_ms if context.actor_tenant == tenant.number else None

    def _keys_to_evict(self, tenant: Tenant, now_ms: int) -> list[str]:
        """Return the expired keys to drop when the tenant gets another key, or raise if valid keys leave no room.

        Replaced keys always go. Others go only at a limit, because their owner may yet want to rotate them.
        """
        own, expiries = [key.id for key in tenant.keys], self.expiries
        if replaced := [key for key in own if expiries[key].is_replaced and expiries[key].has_passed(now_ms)]:
            return replaced
        try:
            self._check_key_limits(tenant)
        except Conflict:
            expired = expiries.longest_expired(own, now_ms)
            if expired is None and len(own) < KEYS_PER_TENANT_MAX:
                counted = (key for key in expiries if len(self.tenants[self._tenant_by_key[key]].keys) > 1)
                expired = expiries.longest_expired(counted, now_ms)
            if expired is None:
                raise
            return [expired]
        return []

    def _check_key_limits(self, tenant: Tenant) -> None:
        if len(tenant.keys) >= KEYS_PER_TENANT_MAX:
            raise Conflict(f"tenant {tenant.id} has {KEYS_PER_TENANT_MAX} keys already: {NO_ROOM_TEXT}")
        if tenant.keys and self._extra_key_count >= KEYS_MAX - TENANTS_MAX:
            raise Conflict(
                f"this cluster keeps no more keys beside each tenant's first: {NO_ROOM_TEXT} that is not used"
            )

    def _check_prefix(self, actor: ApiKey | None, prefix: str) -> None:
        if actor is not None and not prefix.startswith(actor.prefix):
            raise Forbidden(f"this key manages only keys whose prefix begins with {quoted(actor.prefix)}")

    def _update_tenant(self, before: Tenant, after: Tenant, context: _Context) -> None:
        if after != before:
            self._put(self._with_new_version(after, context))
        old, new = describe_tenant(before), describe_tenant(after)
        changed = [name for name in old if old[name] != new[name]]
        target = f"tenant {before.id}"
        self._append_audit(
            context, before.number, target, {name: old[name] for name in changed}, {name: new[name] for name in changed}
        )

    def _with_new_version(self, tenant: Tenant, context: _Context) -> Tenant:
        version = context.version if self._level < SEPARATE_TENANTS_LEVEL else tenant.version + 1
        return replace(tenant, version=version, changed_ms=context.change.when_ms)

    def _put(self, tenant: Tenant) -> None:
        before = self.tenants.get(tenant.number)
        if before is not None:
            self._remove(before)
        self._has_changed = True
        self._changed_tenants.add(tenant.number)
        self.tenants[tenant.number] = tenant
        self._tenant_by_id[tenant.id] = tenant.number
        self._extra_key_count += max(len(tenant.keys) - 1, 0)
        for key in tenant.keys:
            self._tenant_by_key[key.id] = tenant.number

    def _remove(self, tenant: Tenant) -> None:
        self._has_changed = True
        self._changed_tenants.add(tenant.number)
        del self.tenants[tenant.number], self._tenant_by_id[tenant.id]
        self._extra_key_count -= max(len(tenant.keys) - 1, 0)
        for key in tenant.keys:
            del self._tenant_by_key[key.id]

    def _get_key(self, tenant_number: int, key_id: str) -> ApiKey:
        return next(api_key for api_key in self.tenants[tenant_number].keys if api_key.id == key_id)

    def _append_audit(
        self, context: _Context, tenant: int, target: str, before: AuditFields, after: AuditFields, action: str = ""
    ) -> None:
        change = context.change
        self.audit.append(
            AuditRecord(
                seq=0,
                when_ms=change.when_ms,
                actor_tenant=context.actor_tenant,
                actor=context.actor_tenant_id,
                key=change.key,
                key_name="" if context.key is None else context.key.name,
                address=change.address,
                action=action or str(type(change.action).__struct_config__.tag).partition(":")[0],
                tenant=tenant,
                target=target,
                before=before,
                after=after,
            )
        )

    # Snapshots.

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Return the current state as lazily built snapshot rows. Each row is a tag followed by its fields."""
        head = (0, self.next_number, self.audit.seq)
        tenants, tail, responses = list(self.tenants.values()), list(self.audit.tail), self._answers.copy()
        if self._level < SEPARATE_TENANTS_LEVEL:
            return chain(
                [head],
                ((1, stored_tenant(tenant)) for tenant in tenants),
                ((2, entry.record) for entry in tail),
                ((3, change_id, response) for change_id, (_, response) in responses.items()),
            )
        tenant_seqs = self.audit.tenant_seqs.copy()
        return chain(
            [head],
            ((1, stored_tenant(tenant), tenant_seqs[tenant.number]) for tenant in tenants),
            ((2, entry.record, entry.number) for entry in tail),
            ((3, change_id, response, actor) for change_id, (actor, response) in responses.items()),
            ((4, key, expiry) for key, expiry in self.expiries.copy().items()),
        )

    @classmethod
    def from_rows(cls, rows: Iterable[bytes], level: int, python: str | None = None) -> Tenancy:
        """Rebuild the state from the individually encoded :meth:`rows`. :meth:`load_row` can add all but the first.
        Both raise ``ValueError`` if a row is malformed."""
        first, *others = rows
        head = _decode_row(first)
        if not isinstance(head, _NextRow):
            raise ValueError("the row with the tenant and audit counters is missing")
        tenancy = cls([], level, python)
        tenancy.next_number, tenancy.audit.seq = head.next_number, head.audit_seq
        for row in others:
            tenancy.load_row(row)
        return tenancy

    def load_row(self, chunk: bytes) -> None:
        row = _decode_row(chunk)
        if isinstance(row, _TenantRow):
            self._put(row.tenant)
            self.audit.tenant_seqs[row.tenant.number] = row.counted
        elif isinstance(row, _AuditRow):
            self.audit.store(AuditEntry(row.record, row.number or row.record.seq))
        elif isinstance(row, _AnswerRow):
            self._store_response(row.id, row.actor, row.answer)
        elif isinstance(row, _NextRow):
            raise ValueError("the row with the tenant and audit counters appears twice")
        elif row.key in self._tenant_by_key:
            self.expiries[row.key] = row.expiry
        else:
            raise ValueError("an expiry belongs to no API key")


def stored_tenant(tenant: Tenant) -> tuple[object, ...]:
    """Return the fields that snapshots and digests contain. Those that levels 6 and 11 added are omitted if unused."""
    fields = msgspec.structs.astuple(tenant)
    if tenant.suspension_reason:
        return fields
    return fields[:-2] if tenant.pool == DEFAULT_POOL else fields[:-1]


def _check_operator_access(admin_keys: list[KeyExpiry]) -> None:
    if not admin_keys:
        raise Conflict("this is the operator's last admin key: create another first, or nobody rules any more")
    if all(each.expires_ms is not None for each in admin_keys):
        raise Conflict(LAST_PERMANENT_KEY_TEXT)


def _new_response_retention() -> Retention[bytes]:
    return Retention(CHANGES_REMEMBERED_MAX, CHANGES_REMEMBERED_ALL_MAX)


def _created_key_id(action: Action) -> str:
    match action:
        case CreateKey() | CreateTenant() if action.key is not None:
            return action.key.id
        case RotateKey() | CreateJoinToken():
            return action.id
    return ""
