"""Reads certificates, keys and CA files. Every port and every client gets its TLS material from this module.

The result is canonical PEM, so that OpenSSL and gRPC's BoringSSL cannot interpret one file differently. The few fields
that Holdfast needs are decoded here, because the SDK does not depend on ``cryptography``.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast_common.protocol.text.values import file_text

FILE_BYTES_MAX: Final = 16 << 20
TRUSTED_LABEL: Final = "TRUSTED CERTIFICATE"
"""The label of OpenSSL's certificates with trust settings, which some system bundles contain."""

_BEGIN: Final = "-----BEGIN "
_BLOCK: Final = re.compile(r"([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_CERTIFICATE_LABELS: Final = ("CERTIFICATE", "X509 CERTIFICATE", TRUSTED_LABEL)
_KEY_LABELS: Final = ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY")
_SEQUENCE: Final = 0x30
_VERSION: Final = 0xA0
_UTC_TIME: Final = 0x17
_DESCRIPTORS: Final = Path("/proc/self/fd")


class TlsUnusable(Exception):
    """A certificate, key or CA file is unusable. The message names the file and the cause."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """One certificate. ``algorithm`` is the DER content of its public key's algorithm identifier."""

    pem: str
    algorithm: bytes
    start: datetime.datetime
    end: datetime.datetime


def read_file(file_role: str, path: Path) -> bytes:
    """Return the contents of a file, following symbolic links. ``file_role`` names the file's role in errors."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        dangling = isinstance(error, FileNotFoundError) and os.path.islink(path)
        reason = "it is a symbolic link to a missing file" if dangling else error.strerror
        raise TlsUnusable(f"cannot read {file_role} {path}: {reason}") from None
    if len(data) > FILE_BYTES_MAX:
        raise TlsUnusable(f"the {file_role} {path} must be a PEM file, got more than {FILE_BYTES_MAX >> 20} MiB")
    return data


def parse_certificates(file_role: str, path: Path, data: bytes) -> tuple[Certificate, ...]:
    """Return the certificates in a file's contents, in their order. There is at least one."""
    name = f"the {file_role} {path}"
    blocks = _split_blocks(name, data, "openssl x509 -inform DER")
    certificates = []
    for label, body in blocks:
        if label in _CERTIFICATE_LABELS:
            try:
                certificates.append(_parse_certificate(label, _decode_block(body)))
            except (ValueError, IndexError):
                raise TlsUnusable(
                    f"{name} is damaged: its certificate {len(certificates) + 1} cannot be decoded"
                ) from None
    if not certificates:
        raise TlsUnusable(f"{name} must contain a PEM certificate, got {_describe_blocks(blocks)}")
    return tuple(certificates)


def parse_private_key(path: Path, data: bytes) -> str:
    """Return the first private key in a file's contents."""
    name = f"the key {path}"
    blocks = _split_blocks(name, data, "openssl pkey -inform DER")
    for label, body in blocks:
        if label == "ENCRYPTED PRIVATE KEY" or (label in _KEY_LABELS and ",ENCRYPTED" in body):
            raise TlsUnusable(f"{name} is encrypted, and a server cannot prompt for a password: decrypt it")
        if label in _KEY_LABELS:
            try:
                der = _decode_block(body)
                next(_der_elements(der))
            except (ValueError, IndexError):
                raise TlsUnusable(f"{name} is damaged: it cannot be decoded") from None
            return _encode_block(label, der)
    raise TlsUnusable(f"{name} must contain a PEM private key, got {_describe_blocks(blocks)}")


def join_pem(certificates: tuple[Certificate, ...]) -> str:
    """Return certificates as the contents of one PEM file."""
    return "".join(each.pem for each in certificates)


@contextlib.contextmanager
def as_file(text: str) -> Iterator[Path]:
    """Provide ``text`` under a path, because ``ssl`` loads keys only from files. On Linux it stays in memory."""
    with contextlib.ExitStack() as stack:
        if hasattr(os, "memfd_create") and _DESCRIPTORS.is_dir():
            descriptor = os.memfd_create("holdfast-tls")
            stack.callback(os.close, descriptor)
            path = _DESCRIPTORS / str(descriptor)
        else:
            import tempfile  # noqa: PLC0415 - slow to import

            tmpfs = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # noqa: S108 - the directory is private
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=tmpfs)), "tls.pem")
        path.write_text(text, "ascii")
        yield path


def _split_blocks(name: str, data: bytes, converter: str) -> list[tuple[str, str]]:
    """Return the label and body of each PEM block. Text between the blocks, such as a byte-order mark, is ignored."""
    text = file_text(data, "replace")
    if not text.strip():
        raise TlsUnusable(f"{name} is empty")
    _, *parts = text.split(_BEGIN)
    if not parts and data[0] == _SEQUENCE and not data.isascii():
        raise TlsUnusable(
            f"{name} must be PEM, got binary DER or PKCS#12: convert it with '{converter}' or 'openssl pkcs12 -nodes'"
        )
    if "\0" in text:  # Otherwise a CA that PowerShell's >> has appended would be ignored.
        raise TlsUnusable(f"{name} is binary or mixes UTF-8 and UTF-16: save it as text in one encoding")
    matches = [match for part in parts if (match := _BLOCK.match(part))]
    last_line = text.rpartition("\n")[2]
    if len(matches) < len(parts) or (last_line and _BEGIN.startswith(last_line)):
        raise TlsUnusable(f"{name} is incomplete: it ends before an END line, so it is truncated or half written")
    if text.count("-----END ") > len(parts):
        raise TlsUnusable(f"{name} is damaged: a PEM block has no BEGIN line")
    return [(match[1], match[2]) for match in matches]


def _describe_blocks(blocks: list[tuple[str, str]]) -> str:
    return f"only a block of the type {blocks[0][0]}" if blocks else "no BEGIN line"


def _decode_block(body: str) -> bytes:
    return base64.b64decode("".join(body.split()), validate=True)


def _encode_block(label: str, der: bytes) -> str:
    text = base64.b64encode(der).decode()
    lines = "".join(f"{text[offset : offset + 64]}\n" for offset in range(0, len(text), 64))
    return f"{_BEGIN}{label}-----\n{lines}-----END {label}-----\n"


def _parse_certificate(label: str, der: bytes) -> Certificate:
    """Decode a certificate (RFC 5280, section 4.1). Raises ``ValueError`` or ``IndexError`` if it is malformed."""
    (_, signed), _, _ = _der_elements(next(_der_elements(der))[1])
    fields = [content for tag, content in _der_elements(signed) if tag != _VERSION]
    _, _, _, validity, _, public_key = fields[:6]
    start, end = (_parse_time(tag, content.decode()) for tag, content in _der_elements(validity))
    pem = _encode_block(TRUSTED_LABEL if label == TRUSTED_LABEL else "CERTIFICATE", der)
    return Certificate(pem, next(_der_elements(public_key))[1], start, end)


def _der_elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each DER element in ``der``, which must contain at least one."""
    offset = 0
    while offset == 0 or offset < len(der):
        tag, size = der[offset], der[offset + 1]
        offset += 2
        if size & 0x80:
            length_bytes = size & 0x7F
            size = int.from_bytes(der[offset : offset + length_bytes])
            offset += length_bytes
        if offset + size > len(der):
            raise ValueError("an element is longer than its container")
        yield tag, der[offset : offset + size]
        offset += size


def _parse_time(tag: int, text: str) -> datetime.datetime:
    if tag == _UTC_TIME:
        text = ("19" if text >= "50" else "20") + text
    return datetime.datetime.fromisoformat(f"{text[:8]}T{text[8:]}").astimezone(datetime.UTC)
