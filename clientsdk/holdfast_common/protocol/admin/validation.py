"""Cleans and checks the ids, text and numbers of an administrative request.

The admin client does this before it sends a request, and the router does it for every interface. The error for a
mistyped id therefore names the mistake, and a pasted secret reaches neither the Raft log nor the audit log.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

import msgspec

from holdfast_common.protocol.changes import BY_KEY_NAME, CreatePool, RevokeJoinToken
from holdfast_common.protocol.errors import InvalidArgument, NotFound
from holdfast_common.protocol.limits import POOL_NAME_CHARS_MAX, REASON_BYTES_MAX, TENANT_ID_CHARS_MAX, TOKEN_MAX
from holdfast_common.protocol.redact import SEARCHED_CHARS_MAX, contains_api_key, quoted, without_secrets
from holdfast_common.protocol.security.api_keys import parse_key_id
from holdfast_common.protocol.security.join_tokens import parse_join_token_id
from holdfast_common.protocol.tenant_rules import ID_PATTERN
from holdfast_common.protocol.text.values import clean_input

from .requests import (
    AdminRequest,
    BreakLock,
    CreateKey,
    CreateTenant,
    EndSession,
    ListAudit,
    SetTenant,
    SuspendTenant,
    UnmarkLock,
)

AUDIT_ACTIONS: Final = (
    *("tenant.create", "tenant.set", "tenant.suspend", "tenant.resume", "tenant.delete"),
    *("key.create", "key.rotate", "key.revoke", "key.recover"),
    *("lock.break", "lock.steal", "lock.unmark", "lock.flush", "session.end"),
    *("cluster.upgrade", "cluster.set", "cluster.backup", "cluster.restore"),
    *("node.join", "node.remove", "node.token", "node.token.revoke"),
    "pool.create",
)
_fields_of: Final = cache(msgspec.structs.fields)  # It evaluates all annotations on each call.


def normalize_request(request: AdminRequest) -> AdminRequest:
    """Return the request with its ids in their normal form.

    Raises :class:`NotFound` if the id of the tenant or key to act on is malformed, because callers handle that like any
    other id that does not exist. Raises :class:`InvalidArgument` for other invalid fields, including audit filters.
    """
    fields = msgspec.structs.asdict(request)
    for name, value in fields.items():
        _check_encodable(name, value)
    try:
        request = msgspec.convert(fields, type(request))
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"an argument has the wrong type: {without_secrets(str(error))}") from None
    if isinstance(request, CreateTenant | SetTenant | CreateKey):
        for name in ("id", "display", "name", "prefix"):
            if (label := fields.get(name)) and without_secrets(label) != label:
                raise InvalidArgument(f"{name} must not contain an API key or a password, because others can read it")
    # An empty value selects the default, if the field has one.
    given_fields = {field.name for field in _fields_of(type(request)) if field.required or fields[field.name]}
    if isinstance(request, ListAudit) and request.key.startswith(BY_KEY_NAME):
        given_fields.remove("key")
    try:
        normalized = {name: normalize(fields[name]) for name, normalize in _NORMALIZERS.items() if name in given_fields}
        if isinstance(request, RevokeJoinToken):
            normalized["id"] = parse_join_token_id(request.id)
    except InvalidArgument as error:
        if isinstance(request, ListAudit):
            raise
        raise NotFound(str(error)) from None
    for name in ("name",) if isinstance(request, CreatePool) else ("pool", "new_tenant_pool"):
        if fields.get(name) is not None:
            normalized[name] = normalize_pool_name(fields[name])
    if isinstance(request, BreakLock | EndSession | SuspendTenant | UnmarkLock):
        normalized["reason"] = without_secrets(request.reason)
    return msgspec.structs.replace(request, **normalized)


def check_action(action: str) -> None:
    """Raise :class:`InvalidArgument` unless the filter is empty, an audited action or a family of actions."""
    if action and not any(action in (known, known.partition(".")[0]) for known in AUDIT_ACTIONS):
        raise InvalidArgument(
            f"action must be one of {', '.join(AUDIT_ACTIONS)}, or the part before the dot, got {quoted(action)}"
        )


def check_reason(reason: str) -> None:
    if len(reason.encode()) > REASON_BYTES_MAX:
        raise InvalidArgument(f"reason must be at most {REASON_BYTES_MAX} bytes, got {len(reason.encode())}")


def _check_encodable(name: str, value: Any) -> None:
    if isinstance(value, dict):
        for quota, limit in value.items():
            _check_encodable("the name of a quota", quota)
            _check_encodable(f"quota {quoted(quota)}", limit)
    elif isinstance(value, int) and not 0 <= value <= TOKEN_MAX:
        raise InvalidArgument(f"{name} must be {'at least 0' if value < 0 else 'below 2^53'}, got {quoted(value)}")
    elif isinstance(value, str):
        if len(value) > SEARCHED_CHARS_MAX and name != "cursor":  # A cursor can have a part for each group.
            raise InvalidArgument(f"{name} must be at most {SEARCHED_CHARS_MAX} characters, got {len(value)}")
        try:
            value.encode()
        except UnicodeEncodeError:
            raise InvalidArgument(
                f"{name} must be encodable as UTF-8, got {quoted(value)}: check the encoding of its source"
            ) from None


def normalize_pool_name(text: str) -> str:
    """Return a pool's name in its normal form, or raise :class:`InvalidArgument`."""
    name = _normalize_id("a pool's name", text)
    if len(name) > POOL_NAME_CHARS_MAX:
        raise InvalidArgument(f"a pool's name must be at most {POOL_NAME_CHARS_MAX} characters, got {len(name)}")
    return name


@contextmanager
def suggesting_tenant_id(text: str) -> Iterator[None]:
    """Put the valid form of an invalid tenant id before the :class:`InvalidArgument` that the block raises for it."""
    try:
        yield
    except InvalidArgument as error:
        unaccented = "".join(each for each in unicodedata.normalize("NFKD", text) if not unicodedata.combining(each))
        valid = "-".join(re.findall("[a-z0-9]+", unaccented.lower()))[:TENANT_ID_CHARS_MAX]
        is_valid = len(text) <= TENANT_ID_CHARS_MAX and ID_PATTERN.fullmatch(text)
        # A secret would no longer be recognized and hidden in its new form.
        if is_valid or not valid or quoted(text) != repr(text):
            raise
        raise InvalidArgument(f"use a tenant id such as {valid!r}: {error}") from None


def _normalize_tenant_id(text: str) -> str:
    with suggesting_tenant_id(text):
        return _normalize_id("a tenant id", text)


def _normalize_id(subject: str, text: str) -> str:
    cleaned = clean_input(text)
    if ID_PATTERN.fullmatch(cleaned):
        return cleaned
    if cleaned.startswith("-"):
        hint = ": remove the leading hyphen"
    else:
        hint = f": did you mean {quoted(cleaned.lower())}?" if ID_PATTERN.fullmatch(cleaned.lower()) else ""
    raise InvalidArgument(f"{subject} must consist of a-z, 0-9 and hyphens, got {quoted(text)}{hint}")


def _normalize_target(text: str) -> str:
    """Replace a whole API key with its id. Other text is kept as it is, because it may be a lock name."""
    is_key = contains_api_key(text) and re.fullmatch(r"hf_[a-z2-7]{12}_[\w-]+", clean_input(text))
    return parse_key_id(text) if is_key else without_secrets(text)


def _normalize_word(text: str) -> str:
    """Return a case-insensitive word in lower case. An invalid one is kept, so that its handler rejects it."""
    return text if contains_api_key(text) else clean_input(text).lower() or text


_NORMALIZERS: Final[dict[str, Callable[[str], str]]] = {
    "id": clean_input,
    "tenant": _normalize_tenant_id,
    "key": parse_key_id,
    "target": _normalize_target,
    "session": _normalize_word,
    "action": _normalize_word,
    "plan": _normalize_word,
}
"""The function that normalizes each field, in every request that has it."""
