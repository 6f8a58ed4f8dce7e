"""Objects of S3, and of stores like it, that refuse late writes. Needs ``pip install 'holdfast-locks[s3]'``.

    from holdfast.fencing import s3

    store = boto3.client("s3")
    with client.lock("report") as lock:
        s3.write(store, "bucket", "report.json", data, lock.token)
    data = s3.read(store, "bucket", "report.json")

The store has to obey ``If-Match`` and ``If-None-Match`` when an object is put. In a task, write
``await asyncio.to_thread(s3.write, store, …)``.

``report.json`` itself only says where its content is, and which is its newest token; each content is an object of its
own below ``report.json.fenced/``. Content and token in one object would not do: a store compares ETags, and an object
that is written again with the same content, or later gets it back, has the ETag that a late writer has seen.
"""

from __future__ import annotations

import json
import secrets
from typing import Any, BinaryIO, Final, NamedTuple

from holdfast.errors import InvalidArgument
from holdfast.fencing import TokenTooOld, check_token

__all__ = ["read", "remove", "write"]

_ANOTHER_WAS_FASTER: Final = {"PreconditionFailed", "ConditionalRequestConflict", "NoSuchKey"}


class _Pointer(NamedTuple):
    """What the object of the user's name says."""

    token: int = 0
    content: str | None = None
    etag: str | None = None


def write(store: Any, bucket: str, key: str, data: bytes | BinaryIO, token: int) -> None:
    """Replace an object, as readers see it, in one step::

        s3.write(boto3.client("s3"), "bucket", "report.json", b"{}", lock.token)

    Raises :class:`~holdfast.fencing.TokenTooOld` if the object has seen a newer token.
    """
    _check_client(store)
    check_token(token)
    content = f"{key}.fenced/{token}-{secrets.token_hex(8)}"
    store.put_object(Bucket=bucket, Key=content, Body=data)
    try:
        before = _point(store, bucket, key, token, content)
    except (TokenTooOld, ValueError):  # no others: after them it may be in use
        store.delete_object(Bucket=bucket, Key=content)
        raise
    if before.content not in {None, content}:
        store.delete_object(Bucket=bucket, Key=before.content)


def remove(store: Any, bucket: str, key: str, token: int) -> None:
    """Delete an object, as readers see it. What remains is small and knows the newest token::

        s3.remove(boto3.client("s3"), "bucket", "report.json", lock.token)

    Raises :class:`~holdfast.fencing.TokenTooOld` if the object has seen a newer token.
    """
    _check_client(store)
    check_token(token)
    before = _point(store, bucket, key, token, None)
    if before.content:
        store.delete_object(Bucket=bucket, Key=before.content)


def read(store: Any, bucket: str, key: str, token: int | None = None) -> bytes | None:
    """The content, or None if there is none. Holders who write what follows from it give their token::

        total = int(s3.read(store, "bucket", "total", lock.token) or 0)
        s3.write(store, "bucket", "total", str(total + 1).encode(), lock.token)

    With a token, older ones are refused from then on. Raises :class:`~holdfast.fencing.TokenTooOld` if the object has
    seen a newer one.
    """
    _check_client(store)
    if token is not None:
        check_token(token)
    missing = None
    while True:
        pointer = _pointer(store, bucket, key) if token is None else _claim(store, bucket, key, token)
        if pointer.content is None:
            return None
        try:
            return bytes(store.get_object(Bucket=bucket, Key=pointer.content)["Body"].read())
        except store.exceptions.NoSuchKey:
            if pointer.content == missing:
                raise
            missing = pointer.content  # replaced since we looked, or lost


def _check_client(store: Any) -> None:
    if not hasattr(store, "get_object") or hasattr(store, "__aenter__"):
        raise InvalidArgument(
            f"needs boto3.client('s3'), not {type(store).__name__}. In a task, call this through asyncio.to_thread"
        )


def _claim(store: Any, bucket: str, key: str, token: int) -> _Pointer:
    while True:
        pointer = _pointer(store, bucket, key)
        if pointer.token == token or _replaced(store, bucket, key, pointer, token, pointer.content):
            return pointer


def _point(store: Any, bucket: str, key: str, token: int, content: str | None) -> _Pointer:
    """Returns what was there before."""
    while True:
        pointer = _pointer(store, bucket, key)
        # The first try may have succeeded although its answer was lost.
        if (pointer.token, pointer.content) == (token, content) or _replaced(
            store, bucket, key, pointer, token, content
        ):
            return pointer


def _pointer(store: Any, bucket: str, key: str) -> _Pointer:
    try:
        answer = store.get_object(Bucket=bucket, Key=key)
    except store.exceptions.NoSuchKey:
        return _Pointer()
    try:
        said = json.loads(answer["Body"].read())
        return _Pointer(said["token"], said["content"], answer["ETag"])
    except (ValueError, KeyError, TypeError):
        raise ValueError(f"{key!r} was not written by holdfast.fencing.s3: delete it, or choose another key") from None


def _replaced(store: Any, bucket: str, key: str, old: _Pointer, token: int, content: str | None) -> bool:
    """False if somebody else was faster."""
    if old.token > token:
        raise TokenTooOld(key, token, old.token)
    # The ETag of each pointer is new, for a store may take it from the content alone.
    said = json.dumps({"token": token, "content": content, "id": secrets.token_hex(8)})
    condition = {"IfMatch": old.etag} if old.etag else {"IfNoneMatch": "*"}
    try:
        store.put_object(Bucket=bucket, Key=key, Body=said.encode(), ContentType="application/json", **condition)
    except store.exceptions.ClientError as error:
        if error.response["Error"]["Code"] not in _ANOTHER_WAS_FASTER:
            raise
        return False
    return True
