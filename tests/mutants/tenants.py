"""Bugs in the control plane's permissions, cached API keys and audit log."""

from __future__ import annotations

import base64
from hashlib import blake2b
from typing import Any

import msgspec

from holdfast.protocol.changes import AuditRecord, Change, Changed
from holdfast.protocol.errors import Conflict, HoldfastError
from holdfast.protocol.limits import KEYS_MAX, TENANTS_MAX
from holdfast.protocol.messages import MetaHeartbeat
from holdfast.protocol.security import lockid, signing
from holdfast.protocol.tenants import ApiKey, Tenant
from holdfast_router.meta.directory import Directory
from holdfast_router.sdk import requests
from holdfast_router.sdk.listener import ClientListener
from holdfast_shard.machine.meta_state import audit as audit_log
from holdfast_shard.machine.meta_state.audit import Audit, AuditEntry
from holdfast_shard.machine.meta_state.tenancy import Tenancy
from holdfast_shard.node.meta_group import AuditFile

from .mutant import Mutant, Promise, Selection, patch

_TENANCY = Selection(("tests/shard/machine/meta_state/test_tenancy.py",))
_DIRECTORY = Selection(("tests/router/meta/test_directory.py",))
_FRONT = Selection(("tests/router/sdk/test_handshake.py",))
_REQUEST_CHECKER = Selection(("tests/router/sdk/test_request_checker.py",))
_AUDIT_FILE = Selection(("tests/shard/node/test_audit_file.py",))
_APART = Selection(("tests/shard/machine/meta_state/test_tenants_apart.py",))
_BOUNDS = Selection(("tests/shard/machine/meta_state/test_tenant_bounds.py",))
_WIRE = Selection(("tests/protocol/test_wire.py",))


def _forgets_what_it_made(self: Tenancy, change: Change, *context: Any) -> tuple[Changed, bool]:
    self._answers.clear()
    return _CHANGE(self, change, *context)


def _believes_itself_fresh(self: Directory, beat: MetaHeartbeat) -> None:
    """Treat the directory as up to date even if it has missed a change."""
    self.is_confirmed = True
    self.fresh_until = self._clock() + self.silence_s


def _keeps_those_of_the_suspended(self: Directory, tenant: Tenant, key: ApiKey) -> HoldfastError | None:
    return _WHY_GONE(self, tenant, key) if key.id not in self._keys else None


def _shows_what_all_count(kept: AuditEntry, tenant: int) -> AuditRecord:
    return msgspec.structs.replace(_SEEN(kept, tenant), seq=kept.record.seq)


def _counts_all_changes(self: Tenancy, tenant: Tenant, making: Any) -> Tenant:
    return msgspec.structs.replace(_TOUCHED(self, tenant, making), version=making.version)


def _counts_first_keys(self: Tenancy, tenant: Tenant) -> None:
    _CHECK_ROOM(self, tenant)
    if sum(len(each.keys) for each in self.tenants.values()) >= KEYS_MAX - TENANTS_MAX:
        raise Conflict("there are too many keys")


def _starts_anew(self: AuditFile, audit: Audit) -> None:
    self._seq = 0
    _FOLLOW(self, audit)


def _trusts_any_text(key: bytes, purpose: bytes, text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))[signing.SIGNATURE_BYTES :]


def _one_key_for_all_tenants(data: bytes, **options: Any) -> Any:
    return blake2b(b"" if options["person"] == b"holdfast seal" else data, **options)


_CHANGE, _WHY_GONE, _FOLLOW = Tenancy.change, Directory._invalid_key_error, AuditFile.append_new
_SEEN, _TOUCHED, _CHECK_ROOM = audit_log._redact, Tenancy._with_new_version, Tenancy._check_key_limits

MUTANTS = (
    Mutant(
        "a change sent again made twice", Promise.ONCE, patch(Tenancy, "change", _forgets_what_it_made), (_TENANCY,)
    ),
    Mutant(
        "a tenant's admin told of other tenants", Promise.APART,
        patch(Tenancy, "_may_see", lambda self, change, number: True), (_TENANCY,),
    ),
    Mutant(
        "a key gives prefixes beyond its own", Promise.APART,
        patch(Tenancy, "_check_prefix", lambda self, actor, prefix: None), (_TENANCY,),
    ),
    Mutant(
        "audit records written again at each turn", Promise.ONCE, patch(AuditFile, "append_new", _starts_anew),
        (_AUDIT_FILE,),
    ),
    Mutant(
        "a router fresh that lacks a change", Promise.APART, patch(Directory, "on_beat", _believes_itself_fresh),
        (_DIRECTORY,),
    ),
    Mutant(
        "a router that hears nothing of the meta group admits", Promise.APART,
        patch(Directory, "is_fresh", property(lambda self: True)), (_DIRECTORY,),
    ),
    Mutant(
        "others' keys keep a tenant from its first", Promise.APART,
        patch(Tenancy, "_check_key_limits", _counts_first_keys), (_BOUNDS,),
    ),
    Mutant(
        "one tenant's audit records displace another's", Promise.APART,
        patch(Audit, "_charged_tenant", lambda self, record: 0), (_APART,),
    ),
    Mutant(
        "one tenant's changes displace the answers to another's", Promise.APART,
        patch(Tenancy, "_charged_tenant", lambda self, change: 0), (_APART,),
    ),
    Mutant(
        "a tenant's audit records numbered with others'", Promise.APART,
        patch(audit_log, "_redact", _shows_what_all_count), (_APART,),
    ),
    Mutant(
        "a tenant's version counts others' changes", Promise.APART,
        patch(Tenancy, "_with_new_version", _counts_all_changes), (_APART,),
    ),
    Mutant(
        "a LockID that somebody made up taken", Promise.APART, patch(lockid, "verify_signed", _trusts_any_text),
        (_WIRE,),
    ),
    Mutant(
        "a LockID of another tenant taken", Promise.APART, patch(signing, "blake2b", _one_key_for_all_tenants),
        (_WIRE,),
    ),
    Mutant(
        "connections of a suspended tenant kept", Promise.APART,
        patch(Directory, "_invalid_key_error", _keeps_those_of_the_suspended), (_DIRECTORY, _FRONT),
    ),
    Mutant(
        "connections of an ended key kept", Promise.APART,
        patch(ClientListener, "_on_keys_invalid", lambda self, gone: None), (_FRONT,),
    ),
    Mutant(
        "roles and prefixes not looked at", Promise.APART,
        patch(requests, "check_operations", lambda *_: None), (_REQUEST_CHECKER,),
    ),
)  # fmt: skip
