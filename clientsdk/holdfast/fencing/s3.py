"""Fencing for S3 and compatible stores. It requires the ``s3`` extra (``pip install '.[s3]'`` in a checkout)::

    from holdfast.fencing import s3

    store = boto3.client("s3")
    with client.lock("report") as lock:
        s3.write(store, "bucket", "report.json", data, lock.token)
    data = s3.read(store, "bucket", "report.json")

The store must support ``If-Match`` and ``If-None-Match`` in PutObject.

- Ceph versions that reject quoted ETags are supported, but need two extra requests per change.
- aiobotocore clients are not supported. In asyncio code, write ``await asyncio.to_thread(s3.write, store, …)``.
- If ``write`` or ``remove`` returns, it has changed the object once, even if boto3 had to repeat a request.
- ``Conflict`` means that other clients changed the object during each of 40 attempts, or that the store rejects valid
  conditional requests. Like ``TokenTooOld``, it leaves the object unchanged.

``report.json`` itself is a pointer: it contains the newest token and the key of the content, which is a separate object
under ``report.json.fenced/``. A single object for both would be unsafe. The store compares ETags, and an object that is
rewritten with earlier content gets back the ETag that a late writer has seen.

A rejected put may still have been stored, because boto3 retries a request whose response was lost and the retry fails
the condition. So each pointer lists the IDs of its predecessors, among which a writer looks for its own.
"""

from __future__ import annotations

import json
import logging
import random
import secrets
import time
from collections.abc import Iterator
from typing import Any, BinaryIO, Final, NamedTuple

from holdfast.errors import Conflict, InvalidArgument, OutcomeUnknown
from holdfast.fencing import TokenTooOld, check_token

__all__ = ["read", "remove", "write"]

_log: Final = logging.getLogger(__name__)

_ATTEMPTS_MAX: Final = 40
_PAUSE_S_MIN: Final = 0.005
_PAUSE_S_MAX: Final = 0.25
_FALSE_REFUSALS_MAX: Final = 4
"""The number of times that the store may report a failed condition although the pointer has not changed."""
_HISTORY_MAX: Final = 16
_POINTER_BYTES_MAX: Final = 65536

_CONDITION_FAILED_CODES: Final = {"PreconditionFailed", "412", "NoSuchKey"}
_CONCURRENT_REQUEST_CODES: Final = {"ConditionalRequestConflict", "409"}
_ACCESS_DENIED_CODES: Final = {"AccessDenied", "403"}


class _Pointer(NamedTuple):
    """The object at the caller's key. The defaults stand for a key that does not exist."""

    token: int = 0
    content_key: str | None = None
    etag: str | None = None
    history: tuple[str, ...] = ("",)
    """The IDs of this pointer and its predecessors, newest first. Holdfast 0.4.0 writes no predecessors."""


def write(store: Any, bucket: str, key: str, data: bytes | BinaryIO, token: int) -> None:
    """Replace the content of an object atomically::

        s3.write(boto3.client("s3"), "bucket", "report.json", b"{}", lock.token)

    Args:
        store: A ``boto3.client("s3")``.
        bucket: The bucket name.
        key: The object's key.
        data: The new content.
        token: The fencing token of the lock that you hold.

    Raises:
        holdfast.fencing.TokenTooOld: The object has seen a newer token. Nothing was written.
        holdfast.Conflict: The store kept rejecting the write. Nothing was written.
        holdfast.OutcomeUnknown: The object has either the old or the new content, as after a boto3 error.
    """
    _check_client(store)
    check_token(token)
    pointer = _read_pointer_to_replace(store, bucket, key, token)
    content_key = f"{key}.fenced/{token}-{secrets.token_hex(8)}"
    store.put_object(Bucket=bucket, Key=content_key, Body=data)
    try:
        replaced = _replace_pointer(store, bucket, key, pointer, token, content_key)
    except (TokenTooOld, Conflict):  # After any other error the pointer may name the content, now or later.
        _delete_content(store, bucket, key, content_key)
        raise
    _delete_content(store, bucket, key, replaced.content_key)


def remove(store: Any, bucket: str, key: str, token: int) -> None:
    """Delete the content of an object. A small object with the newest token remains::

        s3.remove(boto3.client("s3"), "bucket", "report.json", lock.token)

    Args:
        store: A ``boto3.client("s3")``.
        bucket: The bucket name.
        key: The object's key.
        token: The fencing token of the lock that you hold.

    Raises:
        holdfast.fencing.TokenTooOld: The object has seen a newer token. Nothing was deleted.
        holdfast.Conflict: The store kept rejecting the change. Nothing was deleted.
        holdfast.OutcomeUnknown: The content may or may not have been deleted.
    """
    _check_client(store)
    check_token(token)
    pointer = _read_pointer_to_replace(store, bucket, key, token)
    if (pointer.token, pointer.content_key) != (token, None):
        replaced = _replace_pointer(store, bucket, key, pointer, token, None)
        _delete_content(store, bucket, key, replaced.content_key)


def read(store: Any, bucket: str, key: str, token: int | None = None) -> bytes | None:
    """Read the content of an object. Pass your token if a later write depends on the result::

        total = int(s3.read(store, "bucket", "total", lock.token) or 0)
        s3.write(store, "bucket", "total", str(total + 1).encode(), lock.token)

    Args:
        store: A ``boto3.client("s3")``.
        bucket: The bucket name.
        key: The object's key.
        token: A fencing token to record, so that older tokens are rejected from now on.

    Returns:
        The content, or None if there is none.

    Raises:
        holdfast.fencing.TokenTooOld: The object has seen a newer token.
        holdfast.Conflict: The object was replaced during every attempt to read it.
    """
    _check_client(store)
    if token is not None:
        check_token(token)
    missing_key = None
    for _ in range(_ATTEMPTS_MAX):
        pointer = _read_pointer(store, bucket, key) if token is None else _record_token(store, bucket, key, token)
        if pointer.content_key is None:
            return None
        try:
            return bytes(store.get_object(Bucket=bucket, Key=pointer.content_key)["Body"].read())
        except store.exceptions.ClientError as error:
            if pointer.content_key == missing_key or _error_code(error) not in {"NoSuchKey", *_ACCESS_DENIED_CODES}:
                raise
            missing_key = pointer.content_key  # A writer may have replaced and deleted it since the pointer was read.
    raise Conflict(f"{key!r} was replaced during each of {_ATTEMPTS_MAX} attempts to read it: try again")


def _check_client(store: Any) -> None:
    if not hasattr(store, "get_object") or hasattr(store, "__aenter__"):
        raise InvalidArgument(
            f"store must be boto3.client('s3'), got {type(store).__name__}. In asyncio code, use asyncio.to_thread"
        )


def _error_code(error: Any) -> str:
    return str(error.response.get("Error", {}).get("Code"))


def _read_pointer(store: Any, bucket: str, key: str) -> _Pointer:
    """Read the small JSON object at ``key``, which stores the newest token and the S3 key of the actual content."""
    try:
        response = store.get_object(Bucket=bucket, Key=key)
    except store.exceptions.ClientError as error:
        if _error_code(error) == "NoSuchKey":
            return _Pointer()
        if _error_code(error) in _ACCESS_DENIED_CODES:
            advice = (
                f"Allow s3:GetObject on {key!r} and s3:ListBucket on {bucket!r}: "
                "without s3:ListBucket, S3 also denies access to a key that does not exist yet"
            )
            error.args = (f"{error}. {advice}",)
        raise
    if response.get("ContentLength", 0) > _POINTER_BYTES_MAX:
        response["Body"].close()
    elif pointer := _parse_pointer(response["Body"].read(), response["ETag"]):
        return pointer
    raise ValueError(f"{key!r} was not written by holdfast.fencing.s3: delete it, or choose another key")


def _parse_pointer(body: bytes, etag: str) -> _Pointer | None:
    """Parse the JSON with the newest token, the content's S3 key and recent version ids. Return None if invalid."""
    try:
        fields = json.loads(body)
        token, content_key = fields["token"], fields["content"]
        history = (fields.get("id", etag), *fields.get("earlier", ()))
    except (ValueError, KeyError, TypeError):
        return None
    is_valid = isinstance(token, int) and isinstance(content_key, str | None)
    return _Pointer(token, content_key, etag, history) if is_valid else None


def _read_pointer_to_replace(store: Any, bucket: str, key: str, token: int) -> _Pointer:
    """Read the object with the newest token and the content's S3 key before a write, and reject an older token."""
    try:
        pointer = _read_pointer(store, bucket, key)
    except store.exceptions.ClientError as error:
        if _error_code(error) not in _ACCESS_DENIED_CODES:
            raise
        # Without s3:ListBucket this is how S3 reports a missing key. If the key exists, If-None-Match protects it.
        return _Pointer()
    _refuse_old_token(key, token, pointer)
    return pointer


def _refuse_old_token(key: str, token: int, pointer: _Pointer) -> None:
    if pointer.token > token:
        raise TokenTooOld(key, token, pointer.token)


def _record_token(store: Any, bucket: str, key: str, token: int) -> _Pointer:
    """Store the token in the pointer object and return the new pointer. The user's data stays unchanged."""
    pointer = _read_pointer_to_replace(store, bucket, key, token)
    for _ in _attempts_with_backoff():
        if pointer.token == token:
            return pointer
        swap = _PointerSwap(store, bucket, key, pointer, token, pointer.content_key)
        successor = swap.run()
        if successor is None:
            return pointer
        pointer = successor
        _refuse_old_token(key, token, pointer)
    raise _contention_error(key)


def _replace_pointer(
    store: Any, bucket: str, key: str, pointer: _Pointer, token: int, content_key: str | None
) -> _Pointer:
    """Update the pointer object to refer to ``content_key``, at most once. Return the pointer that was replaced."""
    for _ in _attempts_with_backoff():
        swap = _PointerSwap(store, bucket, key, pointer, token, content_key)
        try:
            successor = swap.run()
        except Exception as error:
            if not isinstance(error, Conflict | OutcomeUnknown):
                error.add_note(f"{key!r} may or may not have been changed: read it to find out")
            raise
        if successor is None or swap.was_stored(successor):
            return pointer
        pointer = successor
        _refuse_old_token(key, token, pointer)
    raise _contention_error(key)


def _attempts_with_backoff() -> Iterator[None]:
    """Yield once for each attempt, and pause for a random and growing time in between."""
    yield
    for attempt in range(_ATTEMPTS_MAX - 1):
        time.sleep(random.uniform(0, min(_PAUSE_S_MIN * 2**attempt, _PAUSE_S_MAX)))  # noqa: S311 - no secret
        yield


def _contention_error(key: str) -> Conflict:
    return Conflict(f"other clients changed {key!r} during each of {_ATTEMPTS_MAX} attempts to change it: try again")


class _PointerSwap:
    """The conditional replacement of one pointer by another."""

    def __init__(self, store: Any, bucket: str, key: str, old: _Pointer, token: int, content_key: str | None) -> None:
        self._store = store
        self._bucket = bucket
        self._key = key
        self._old_pointer = old
        self._content_key = content_key
        self._id = secrets.token_hex(8)  # It also makes the ETag unique, which a store may derive from the body alone.
        fields = {"token": token, "content": content_key, "id": self._id, "earlier": old.history[:_HISTORY_MAX]}
        self._body = json.dumps(fields).encode()
        self._was_resent = False

    def run(self) -> _Pointer | None:
        """Return None if the store confirms the put. Otherwise return the current pointer, once it differs from the old
        one."""
        false_refusals = 0
        for _ in _attempts_with_backoff():
            # Ceph reports ETags in quotes, but some of its versions only match them without.
            refusal = self._put(quoted=false_refusals % 2 == 0)
            if refusal is None:
                return None
            current = _read_pointer(self._store, self._bucket, self._key)
            if current.etag != self._old_pointer.etag:
                return current
            false_refusals += refusal in _CONDITION_FAILED_CODES
            if false_refusals == _FALSE_REFUSALS_MAX:
                break
        problem = (
            f"the store keeps refusing to replace {self._key!r} ({refusal}) although the object has not changed: "
            "it must support If-Match and If-None-Match in PutObject, and reads must not come from a cache"
        )
        if self._was_resent:
            raise OutcomeUnknown(f"{problem}. A request that got no response may still take effect")
        raise Conflict(problem)

    def was_stored(self, current: _Pointer) -> bool:
        """Find out whether the put took effect although it was refused, given the pointer that is there now."""
        if self._id in current.history or (
            current.content_key is not None and current.content_key == self._content_key
        ):
            return True
        # The key of a content is never used again after it was replaced.
        has_old_content = current.content_key is not None and current.content_key == self._old_pointer.content_key
        if self._old_pointer.history[0] in current.history or has_old_content or not self._was_resent:
            return False
        raise OutcomeUnknown(
            f"a response of the store was lost, and another client has changed {self._key!r} since: "
            "your change may or may not have come before that one. Read the object before you write again"
        )

    def _put(self, *, quoted: bool) -> str | None:
        """Send the new pointer. Return the error code if the condition stopped it."""
        etag = self._old_pointer.etag
        condition = {"IfMatch": etag if quoted else etag.strip('"')} if etag else {"IfNoneMatch": "*"}
        try:
            self._store.put_object(
                Bucket=self._bucket, Key=self._key, Body=self._body, ContentType="application/json", **condition
            )
        except self._store.exceptions.ClientError as error:
            if _error_code(error) not in _CONDITION_FAILED_CODES | _CONCURRENT_REQUEST_CODES:
                raise
            self._was_resent |= error.response.get("ResponseMetadata", {}).get("RetryAttempts") != 0
            return _error_code(error)
        return None


def _delete_content(store: Any, bucket: str, key: str, content_key: str | None) -> None:
    """Delete a content object that the pointer will never refer to again. A failure does not affect the caller's
    result."""
    # A pointer that was copied from another key names the content of that key, which is still in use.
    if content_key is None or content_key.rpartition("/")[0] != f"{key}.fenced":
        return
    try:
        store.delete_object(Bucket=bucket, Key=content_key)
    except Exception as error:  # noqa: BLE001 - botocore's errors have no common base
        _log.warning("could not delete the unused object %r in bucket %r: %s", content_key, bucket, error)
