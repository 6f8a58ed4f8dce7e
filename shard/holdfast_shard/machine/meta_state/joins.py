"""The join tokens in the meta machine, and the checks of a node's request to join (level 5 and later)."""

from __future__ import annotations

import hmac
import re
from collections.abc import Iterable
from typing import Final

import msgspec

from holdfast_common.protocol.changes import CreateJoinToken
from holdfast_common.protocol.errors import Conflict, Forbidden, InvalidArgument, NotFound
from holdfast_common.protocol.frames import decoder
from holdfast_common.protocol.limits import JOIN_TOKENS_MAX
from holdfast_common.protocol.security.api_keys import DIGEST_BYTES
from holdfast_common.protocol.security.join_tokens import JOIN_TOKEN_ID

from .audit import AuditFields

IDENTITY: Final = re.compile(r"[A-Za-z0-9-]{1,64}")


# Stored by position. Any change to the fields needs a new level.
class Join(msgspec.Struct, array_like=True, frozen=True):
    """The body of JOIN, which the meta group's leader proposes for a new node."""

    token_id: str
    digest: bytes
    """The digest of the token that the node has presented."""
    when_ms: int
    """The leader's Unix time, by which the token expires."""
    identity: str
    address: str
    zone: str = ""
    down: tuple[int, ...] = ()
    """The nodes that are down. The new node replaces those that have its address."""


decode_join: Final = decoder(Join)
decode_join_tokens: Final = decoder(list[CreateJoinToken])


class JoinTokens:
    """The tokens by id. Each is stored as the change that created it."""

    def __init__(self, tokens: Iterable[CreateJoinToken] = ()) -> None:
        self._tokens = {token.id: token for token in tokens}

    @property
    def all(self) -> list[CreateJoinToken]:
        """The tokens, oldest first. Expired ones remain until the next token is created."""
        return list(self._tokens.values())

    def create(self, token: CreateJoinToken, now_ms: int) -> AuditFields:
        """Store a token, and return its description for the audit log."""
        if JOIN_TOKEN_ID.fullmatch(token.id) is None or len(token.digest) != DIGEST_BYTES:
            raise InvalidArgument("the id or the digest of the join token is malformed")
        if token.id in self._tokens:
            raise Conflict("this token id is taken: create another token")
        valid = {each.id: each for each in self._tokens.values() if not _has_expired(each, now_ms)}
        if len(valid) >= JOIN_TOKENS_MAX:
            raise Conflict(f"the cluster already has {JOIN_TOKENS_MAX} join tokens: revoke one first")
        self._tokens = {**valid, token.id: token}
        return _describe_token(token)

    def revoke(self, token_id: str) -> AuditFields:
        """Remove a token, and return its description for the audit log."""
        if token_id not in self._tokens:
            # The caller may have passed the whole token, so the message does not repeat it.
            raise NotFound("there is no join token with this id: 'holdfast cluster show' lists the valid ones")
        return _describe_token(self._tokens.pop(token_id))

    def check(self, join: Join) -> None:
        """Raise :class:`Forbidden` unless the node has presented a valid token."""
        token = self._tokens.get(join.token_id)
        if token is None or not hmac.compare_digest(token.digest, join.digest):
            raise Forbidden("the join token is unknown, revoked or expired: create one with 'holdfast node token'")
        if _has_expired(token, join.when_ms):
            raise Forbidden("the join token has expired: create another with 'holdfast node token'")


def _has_expired(token: CreateJoinToken, now_ms: int) -> bool:
    return token.expires_ms is not None and token.expires_ms <= now_ms


def _describe_token(token: CreateJoinToken) -> AuditFields:
    return {"expires_ms": "never" if token.expires_ms is None else token.expires_ms}
