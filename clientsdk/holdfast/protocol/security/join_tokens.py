"""Join tokens of the form ``hfj_CLUSTER_ID_SECRET``, with which a new node enters a cluster.

The cluster id and the token's id are public. The meta group stores only a digest of the secret.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass, field
from typing import Final

from holdfast.protocol.errors import InvalidArgument
from holdfast.protocol.redact import quoted
from holdfast.protocol.text.values import clean_input

from .api_keys import SECRET_CHARS, digest_of

JOIN_TOKEN_ID: Final = re.compile(r"[0-9a-f]{12}")
_TOKEN: Final = re.compile(rf"hfj_([A-Za-z0-9-]{{1,64}})_({JOIN_TOKEN_ID.pattern})_([A-Za-z0-9_-]{{{SECRET_CHARS}}})")


@dataclass(frozen=True, slots=True)
class JoinToken:
    cluster: str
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


def parse_join_token(text: str, source: str = "the join token") -> JoinToken:
    """Parse a token, dropping surrounding whitespace and quotes.

    Raises :class:`InvalidArgument` with a message that names ``source`` and never includes the input.
    """
    text = clean_input(text)
    match = _TOKEN.fullmatch(text)
    if match is not None:
        return JoinToken(*match.groups())
    if text.startswith("hfj_"):
        got = "an incomplete or altered one"
    elif text.startswith("hf_"):
        got = "an API key"
    else:
        got = "other text" if text else "an empty string"
    raise InvalidArgument(
        f"{source} must have the form hfj_CLUSTER_ID_SECRET, got {got}: create a token with 'holdfast node token'"
    )


def parse_join_token_id(text: str) -> str:
    """Return the id of a token, given either that id or the whole token. Raises :class:`InvalidArgument`."""
    text = clean_input(text)
    if text.startswith("hfj_"):
        return parse_join_token(text).id
    if JOIN_TOKEN_ID.fullmatch(text.lower()) is None:
        raise InvalidArgument(f"the id of a join token must be 12 hexadecimal digits, got {quoted(text)}")
    return text.lower()
