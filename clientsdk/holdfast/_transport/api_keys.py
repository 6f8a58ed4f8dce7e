"""Reads API keys from files, and follows a file whose key is replaced while a client runs."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path
from typing import Final

from holdfast._util.fork import delaying_forks
from holdfast.core.key_source import KeySource
from holdfast.core.service_id import ServiceId
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.security.api_keys import parse_api_key, split_key
from holdfast_common.protocol.text.values import file_text, parse_path

KEY_FILE_BYTES_MAX: Final = 4096
"""The maximum number of bytes read from a key file. A key has about 60 characters."""


class FileKey(str):
    """A key that was read from a file. All transports that get it share its source, also in forked children."""

    __slots__ = ("source",)
    source: KeySource


class ClientKey(str):
    """The key of one client, which gives all its transports the same :class:`ServiceId`."""

    __slots__ = ("plain", "service_id")
    plain: str
    service_id: ServiceId


def client_key(api_key: str, digest: bytes = b"") -> ClientKey:
    """Return ``api_key`` with a new :class:`ServiceId`."""
    key = ClientKey(api_key)
    key.plain, key.service_id = api_key, ServiceId(digest)
    return key


def service_id_of(api_key: str) -> ServiceId:
    """Return the record of a transport's handshakes."""
    return api_key.service_id if isinstance(api_key, ClientKey) else ServiceId()


def key_source_of(api_key: str) -> KeySource:
    """Return the source of the keys with which a transport connects."""
    api_key = api_key.plain if isinstance(api_key, ClientKey) else api_key
    return api_key.source if isinstance(api_key, FileKey) else KeySource(api_key)


def key_of_file(file: str, source: str) -> str:
    """Read an API key from a file. ``source`` is the setting that named the file, and appears in error messages."""
    try:
        path = parse_path(file)
    except ValueError as error:
        raise InvalidArgument(f"{source} {error}") from None
    try:
        with path.open("rb") as opened:
            data = opened.read(KEY_FILE_BYTES_MAX)
    except OSError as error:
        raise InvalidArgument(f"{source} names {file}, which cannot be read: {error}") from None
    key = parse_api_key(file_text(data, "replace"), f"{file}, named by {source},")
    if not key:
        raise InvalidArgument(f"{source} names {file}, which is empty")
    return key


def follow_file(file: str, source: str) -> str:
    """Read a key like :func:`key_of_file`. Transports that get the result read the file again when they connect."""
    first = key_of_file(file, source)
    # The program may change its directory later. Do not resolve links, because they may be swapped.
    path = parse_path(file).absolute()
    if path.is_fifo() or path.is_char_device():
        return first  # A pipe or a terminal can be read only once.
    key = FileKey(first)
    key.source = KeySource(first, partial(_read_complete_key, path))
    return key


def _read_complete_key(path: Path) -> str:
    """Return the key in the file, or an empty string if the file is missing or only partly written."""
    with contextlib.suppress(InvalidArgument), delaying_forks("a read of the key file"):  # It may import a codec.
        if split_key(key := key_of_file(str(path), "the key file")) is not None:
            return key
    return ""
