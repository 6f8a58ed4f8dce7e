"""Join tokens of the form ``hfj_CLUSTER_ID_SECRET``, with which nodes and routers enter a cluster.

The cluster's name and the token's id are public. The meta group stores only a digest of the secret.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from dataclasses import dataclass, field
from typing import Final

from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.text.values import clean_input

from .api_keys import SECRET_CHARS, digest_of

JOIN_TOKEN_ID: Final = re.compile(r"[0-9a-f]{12}")
_TOKEN: Final = re.compile(rf"hfj_([A-Za-z0-9-]{{1,64}})_({JOIN_TOKEN_ID.pattern})_([A-Za-z0-9_-]{{{SECRET_CHARS}}})")
RANDOM_CHARS_MIN: Final = 32
"""The shortest random string that can stand for a token. That many hexadecimal digits have 128 bits."""
_RANDOM: Final = re.compile(rf"(?!hfj?_|.*-----BEGIN)[!-~]{{{RANDOM_CHARS_MIN},}}")


@dataclass(frozen=True, slots=True)
class JoinToken:
    cluster: str
    """The name of the cluster."""
    id: str
    secret: str = field(repr=False)

    @property
    def text(self) -> str:
        """The string that the operator receives."""
        return f"hfj_{self.cluster}_{self.id}_{self.secret}"

    @property
    def digest(self) -> bytes:
        return digest_of(f"{self.cluster}_{self.id}_".encode(), self.secret)


def new_join_token(cluster: str) -> JoinToken:
    """Generate a token with 256 random bits."""
    return JoinToken(cluster, secrets.token_hex(6), secrets.token_urlsafe(32))


def parse_join_token(text: str, source: str = "the join token", *, cluster: str = "") -> JoinToken:
    """Parse a token, dropping surrounding whitespace and quotes.

    With the name of a ``cluster``, a random string is accepted too, and always stands for the same token.

    Raises :class:`InvalidArgument` with a message that names ``source`` and never includes the input.
    """
    text = clean_input(text)
    match = _TOKEN.fullmatch(text)
    if match is not None:
        return JoinToken(*match.groups())
    # Programs such as base64 wrap their output, and editors change the line ends.
    if cluster and _RANDOM.fullmatch(joined := "".join(text.split())):
        return _derive_token(cluster, joined)
    if text.startswith("hfj_"):
        got = "an incomplete or altered one"
    elif text.startswith("hf_"):
        got = "an API key"
    else:
        got = "other text" if text else "an empty string"
    form = "have the form hfj_CLUSTER_ID_SECRET"
    if cluster:
        raise InvalidArgument(
            f"{source} must {form} or be at least {RANDOM_CHARS_MIN} random ASCII characters, got {got}: copy the "
            "other servers' token. For a new cluster, use the file from 'holdfast certs', or the output of "
            "'openssl rand -hex 32'"
        )
    advice = "; a random string needs the setting cluster" if _RANDOM.fullmatch(text) else ""
    raise InvalidArgument(f"{source} must {form}, got {got}: create a token with 'holdfast node token'{advice}")


def _derive_token(cluster: str, random_text: str) -> JoinToken:
    derived = hashlib.sha512(f"holdfast join token {cluster} {random_text}".encode()).digest()
    return JoinToken(cluster, derived[:6].hex(), base64.urlsafe_b64encode(derived[32:]).decode().rstrip("="))


def parse_join_token_id(text: str) -> str:
    """Return the id of a token, given either that id or the whole token. Raises :class:`InvalidArgument`."""
    text = clean_input(text)
    if text.startswith("hfj_"):
        return parse_join_token(text).id
    if JOIN_TOKEN_ID.fullmatch(text.lower()) is None:
        raise InvalidArgument(f"the id of a join token must be 12 hexadecimal digits, got {quoted(text)}")
    return text.lower()
