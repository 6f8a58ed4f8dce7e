"""A newcomer's side of joining: it obtains a node number, and completes its data directory.

The newcomer syncs a random identity before it asks, and the meta group gives the same identity the same number. A crash
at any point therefore costs no second number.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast_common.protocol.errors import BadMessage, Conflict, WrongCluster
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import SUPPORTED_LEVELS
from holdfast_common.protocol.messages import Msg, NodeRecord
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS, describe_errors, is_outside_validity
from holdfast_common.servers.formation import FormationError
from holdfast_common.servers.links import resolve_all
from holdfast_common.servers.logs import LogThrottle
from holdfast_shard.formation import FORMATION_FILE, IDENTITY_FILE, JOINED_FILE, fill_directory
from holdfast_shard.raft.disk import LOCK_FILE, TEMPORARY_SUFFIX, Disk
from holdfast_shard.recorder.channel import FILES as HISTORY_FILES
from holdfast_shard.siblings import SERVICE_FILES

from .exchange import exchange
from .join_messages import Joined, JoinRequest, decode_joined, is_final_refusal
from .members import MEMBERS_FILE, write_members

RESPONSE_TIMEOUT_S: Final = 4.0
RETRY_S: Final = 0.5
RETRY_S_MAX: Final = 8.0
CONFLICT_RETRY_FOR_S: Final = 15.0
"""The time for which a newcomer asks again if its address belongs to a node that is up. The cluster needs a few seconds
to notice that a node has gone."""
IDENTITY_BYTES: Final = 16

_EXPECTED_FILES: Final = (
    IDENTITY_FILE,
    JOINED_FILE,
    MEMBERS_FILE,
    FORMATION_FILE,
    LOCK_FILE,
    "lost+found",
    *HISTORY_FILES,
    *SERVICE_FILES,
)
"""The files that an interrupted attempt or a new file system may have left, a copy of a history, and siblings."""
_WRONG_SERVER_ERRORS: Final = (WrongCluster, BadMessage, ssl.SSLCertVerificationError)

log = logging.getLogger("holdfast.node")


class JoinRefused(Exception):
    """The cluster has refused the newcomer. The message says why."""


@dataclass(frozen=True, slots=True)
class JoinSettings:
    addresses: Sequence[str]
    """The addresses of some nodes of the cluster. A host name may stand for several nodes."""
    token: Callable[[], JoinToken | None]
    """A function that returns the join token, or None while there is none."""
    address: str
    """The address at which other servers will reach the newcomer."""
    zone: str = ""
    processes: int = 1
    """The number of nodes that the newcomer's service runs."""
    process: int = 1
    """The newcomer's number among them."""

    @property
    def retry_s(self) -> float:
        """The pause between two rounds of requests, which grows with the number of siblings.

        They all ask the same few nodes, and each request costs those a TLS handshake while they hold their elections.
        """
        return min(RETRY_S * self.processes, RETRY_S_MAX)


async def join(
    disk: Disk,
    settings: JoinSettings,
    tls: Certificates | None,
    random_bytes: Callable[[int], bytes] = secrets.token_bytes,
    on_failed: Callable[[dict[str, Exception]], None] = lambda errors: None,
) -> None:
    """Return once the data directory is complete, joining the cluster if it is not.

    Without a token, wait until there is one, or until somebody has copied a formed node's files into the directory.
    ``on_failed`` receives the errors, by address, of each round that will be repeated. The caller must lock the
    directory. Raises :class:`JoinRefused`, :class:`FormationError` and disk errors.
    """
    if disk.exists(FORMATION_FILE):
        return
    token = await await_token(disk, settings)
    if token is None:
        return
    identity = _load_or_create_identity(disk, random_bytes)
    request = JoinRequest(token.text, identity, settings.address, SUPPORTED_LEVELS, settings.zone)
    joined = await _request_join(request, token, settings, tls, on_failed)
    store_joined(disk, joined, settings.address, identity)


def store_joined(disk: Disk, joined: Joined, address: str, identity: str) -> None:
    """Complete the data directory of a newcomer that the cluster has admitted."""
    write_members(disk, joined.formation.cluster, joined.addresses)
    fill_directory(disk, joined.formation, joined.node, joined=NodeRecord(joined.node, address, identity))
    log.info("joined the cluster", extra={"cluster": joined.formation.name, "node": joined.node})


async def await_token(disk: Disk, settings: JoinSettings) -> JoinToken | None:
    """Return the token, or None if the directory has been filled first."""
    log_throttle = LogThrottle()
    while True:
        if not disk.exists(FORMATION_FILE):
            if (token := settings.token()) is not None:
                return token
        elif disk.exists(IDENTITY_FILE):
            return None
        if log_throttle.allow("token"):
            log.warning("waiting for a join token or a data directory", extra={"data": disk.place})
        await asyncio.sleep(RETRY_S)


def _load_or_create_identity(disk: Disk, random_bytes: Callable[[int], bytes]) -> str:
    """Return the identity of an earlier attempt, or store a new one."""
    unexpected_files = [name for name in disk.names() if name.removesuffix(TEMPORARY_SUFFIX) not in _EXPECTED_FILES]
    if unexpected_files:
        raise FormationError(
            f"{disk.place} has no {FORMATION_FILE}, but it has other files, such as {unexpected_files[0]}. Restore "
            "that file "
            "from another node's copy, or use an empty directory to join as a new node"
        )
    stored = disk.read(IDENTITY_FILE).decode(errors="replace").strip() if disk.exists(IDENTITY_FILE) else ""
    identity = stored or random_bytes(IDENTITY_BYTES).hex()
    # Write an earlier identity again, because that attempt may have been killed before it had synced the directory.
    disk.write_atomic(IDENTITY_FILE, identity.encode())
    return identity


async def _request_join(
    request: JoinRequest,
    token: JoinToken,
    settings: JoinSettings,
    tls: Certificates | None,
    on_failed: Callable[[dict[str, Exception]], None],
) -> Joined:
    """Send the request to one node after another, until the cluster accepts or refuses it."""
    loop, log_throttle = asyncio.get_running_loop(), LogThrottle()
    conflict_deadline: float | None = None
    while True:
        resolved, errors = await resolve_all(settings.addresses)
        for address in resolved:
            try:
                return await send_join(request, token, address, tls)
            except Conflict as error:
                conflict_deadline = conflict_deadline or loop.time() + CONFLICT_RETRY_FOR_S
                if loop.time() >= conflict_deadline:
                    raise JoinRefused(f"cannot join: {error}") from None
                errors[address] = error
                break
            except CONNECTION_ERRORS as error:
                if is_final_refusal(error):
                    raise JoinRefused(f"cannot join: {error}") from None
                errors[address] = error
        reason = describe_errors(errors)
        if all(isinstance(error, _WRONG_SERVER_ERRORS) and not is_outside_validity(error) for error in errors.values()):
            raise JoinRefused(f"cannot join: {reason}")
        if log_throttle.allow(tuple(map(type, errors.values()))):
            log.warning("cannot join yet; retrying", extra={"why": reason})
        on_failed(errors)
        await asyncio.sleep(settings.retry_s)


async def send_join(request: JoinRequest, token: JoinToken, address: str, tls: Certificates | None) -> Joined:
    """Send a JOIN to one node, and return its checked response. Raises ``CONNECTION_ERRORS``."""
    # TLS proves that the server is a node of the token's cluster before the token is sent.
    link_tls = None if tls is None else tls.for_any_node(token.cluster)
    body = await exchange(address, link_tls, [(Msg.JOIN, 0, encode(request))], Msg.JOIN, RESPONSE_TIMEOUT_S)
    joined = decode_joined(body)
    joined.formation.check()
    if joined.formation.name != token.cluster:
        raise WrongCluster(f"the node belongs to cluster {joined.formation.name}")
    return joined
