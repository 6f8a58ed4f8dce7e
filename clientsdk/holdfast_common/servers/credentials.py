"""Obtains a cluster's id and secret from its nodes, for a router or a command that has only the join token."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import closing
from typing import Final

import msgspec

from holdfast_common.protocol.errors import (
    Forbidden,
    Unauthenticated,
    Unavailable,
    VersionMismatch,
    WrongCluster,
)
from holdfast_common.protocol.frames import decoder, encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.limits import LINK_DIAL_S_MAX
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.redact import redacted_repr
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates

from .brief_connection import CONNECTION_ERRORS, BriefConnection, describe_errors, is_outside_validity
from .formation import FormationFile
from .links import resolve_all

_REFUSALS: Final = (Forbidden, Unauthenticated, VersionMismatch, WrongCluster, ssl.SSLCertVerificationError)


class CredentialsRequest(msgspec.Struct, frozen=True):
    token: str
    levels: tuple[int, int]
    """The oldest and newest level that the caller supports."""
    via: int = 0
    """The node that has forwarded the request, or 0. A request is forwarded only once."""

    def __repr__(self) -> str:
        return redacted_repr(self, "token")


class Credentials(FormationFile, frozen=True):
    has_leader: bool
    """Whether the node knows a leader of the meta group."""


decode_credentials_request: Final = decoder(CredentialsRequest)
_decode_credentials: Final = decoder(Credentials)


async def fetch_formation(addresses: Sequence[str], token: JoinToken, tls: Certificates | None) -> FormationFile:
    """Ask all nodes at these addresses at once, and return the formation of the first one that knows a leader.

    A node that has survived a restore has the same name, token and certificates as the new ones. A formation without a
    leader therefore counts only if no node responds with another.

    Raises :class:`Unauthenticated` if every node refuses, and otherwise :class:`Unavailable`. A single refusal is not
    final, because that node may not have learned of a new token yet.
    """
    errors: dict[str, Exception] = {}
    leaderless: dict[str, Credentials] = {}
    found: asyncio.Future[FormationFile] = asyncio.get_running_loop().create_future()

    async def ask(address: str) -> None:
        try:
            async with asyncio.timeout(LINK_DIAL_S_MAX):
                formation = await _request(address, token, tls)
        except CONNECTION_ERRORS as error:
            errors[address] = error
        else:
            if not formation.has_leader:
                leaderless[address] = formation
            elif not found.done():
                found.set_result(formation)

    async def ask_all_at(name: str) -> None:
        resolved, unresolved = await resolve_all([name], LINK_DIAL_S_MAX)
        errors.update(unresolved)
        await asyncio.gather(*map(ask, resolved))

    asking = asyncio.gather(*map(ask_all_at, addresses))
    try:
        await asyncio.wait((found, asking), return_when=asyncio.FIRST_COMPLETED)
    finally:
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)
    if found.done():
        return found.result()
    if len({each.cluster for each in leaderless.values()}) > 1:
        clusters = ", ".join(f"{address} to {each.cluster}" for address, each in sorted(leaderless.items()))
        raise Unavailable(f"the nodes belong to different clusters ({clusters}): stop those of the old one")
    if leaderless:
        return next(iter(leaderless.values()))
    reason = describe_errors(errors)
    if errors and all(isinstance(error, _REFUSALS) and not is_outside_validity(error) for error in errors.values()):
        if any(isinstance(error, Forbidden) for error in errors.values()):
            reason += " (a router needs its token at every start, so create it with --ttl never)"
        raise Unauthenticated(reason)
    raise Unavailable(reason)


async def _request(address: str, token: JoinToken, tls: Certificates | None) -> Credentials:
    link = BriefConnection()
    # TLS proves that the server is a node of the token's cluster before the token is sent.
    await link.open(address, tls.for_any_node(token.cluster) if tls else None)
    with closing(link):
        link.connection.send(Msg.CREDENTIALS, 0, 0, encode(CredentialsRequest(token.text, SUPPORTED_LEVELS)))
        formation = _decode_credentials(await link.receive(Msg.CREDENTIALS))
    formation.check()
    return formation
