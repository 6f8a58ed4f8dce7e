"""The requests that ``holdfast init`` sends to one node."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, closing
from typing import Final

from holdfast_common.protocol.errors import Conflict, Unauthenticated, VersionMismatch
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.levels import NEWEST
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS, BriefConnection
from holdfast_common.servers.links import resolve
from holdfast_shard.backup.restore import FIRST_INDEX, FIRST_TERM
from holdfast_shard.node.cluster.founding_messages import Ask, Empty, Found, NodeState, SnapshotPiece, decode_node_state

from .errors import Denied, FoundingError

ASK_TIMEOUT_S: Final = 4.0
FOUND_TIMEOUT_S: Final = 60.0
"""The time limit for one FOUND, which the node writes to its disk. A piece then needs a link of at least 18 KB/s."""
PIECE_BYTES = 1 << 20


class NodeRequests:
    """Sends ASK and FOUND. A refusal that no retry can change raises :class:`FoundingError`."""

    def __init__(self, token: JoinToken, tls: Certificates | None) -> None:
        self._ask = encode(Ask(token.text, NEWEST))
        self._tls = None if tls is None else tls.for_any_node(token.cluster)

    @asynccontextmanager
    async def _connected(self, address: str) -> AsyncIterator[tuple[BriefConnection, NodeState]]:
        link = BriefConnection()
        async with asyncio.timeout(ASK_TIMEOUT_S):
            await link.open(address, self._tls)
        try:
            with closing(link):
                yield link, decode_node_state(await _request(link, Msg.ASK, self._ask, ASK_TIMEOUT_S))
        except Unauthenticated as error:
            raise Denied(f"{address}: {error}") from None
        except (Conflict, VersionMismatch) as error:
            raise FoundingError(f"{address}: {error}") from None

    async def _ask_one(self, address: str) -> NodeState | Exception:
        try:
            async with self._connected(address) as (_, state):
                return state
        except CONNECTION_ERRORS as error:
            return error

    async def ask(self, address: str) -> NodeState | Exception:
        """Return the state of the node at an address, or the error that has kept it from responding."""
        try:
            resolved = await resolve(address)
        except OSError as error:
            return error
        results = await asyncio.gather(*map(self._ask_one, resolved))
        states = [result for result in results if not isinstance(result, Exception)]
        if len({state.identity for state in states if isinstance(state, Empty)}) > 1:
            raise FoundingError(f"{address} stands for several nodes: list the address of each node with --nodes")
        if states:
            return min(states, key=lambda state: isinstance(state, Empty))
        # An address at which the node does not listen must not hide the error of the one at which it does.
        return min(results, key=lambda error: isinstance(error, ConnectionRefusedError | TimeoutError))

    async def send(
        self, address: str, identity: str, messages: Iterable[SnapshotPiece | Found], on_sent: Callable[[int], object]
    ) -> None:
        """Send the messages one by one if the node is still empty with this identity.

        ``on_sent`` receives the index of each one that the node has accepted. Raises ``CONNECTION_ERRORS``.
        """
        async with self._connected(address) as (link, state):
            if not isinstance(state, Empty) or state.identity != identity:
                raise ConnectionAbortedError("the node has changed since it was asked")
            for number, message in enumerate(messages):
                await _request(link, Msg.FOUND, encode(message), FOUND_TIMEOUT_S)
                on_sent(number)


async def _request(link: BriefConnection, kind: Msg, body: bytes, timeout_s: float) -> bytes:
    link.connection.send(kind, 0, 0, body)
    async with asyncio.timeout(timeout_s):
        await link.receive(kind)
    return link.bodies.pop(kind)


def snapshot_pieces(cluster: str, group: int, chunks: Iterable[bytes]) -> Iterator[SnapshotPiece]:
    """Yield the messages that carry a group's first snapshot."""
    crc = 0
    for number, (parts, is_last) in enumerate(_split(chunks)):
        for part in parts:
            crc = zlib.crc32(part, crc)
        yield SnapshotPiece(cluster, group, FIRST_INDEX, FIRST_TERM, parts, crc, not number, is_last)


def _split(chunks: Iterable[bytes]) -> Iterator[tuple[list[bytes], bool]]:
    """Yield the parts of each piece, and whether it is the last."""
    parts: list[bytes] = []
    room = PIECE_BYTES
    for chunk in chunks:
        start = 0
        while len(chunk) - start >= room:
            yield [*parts, chunk[start : start + room]], False
            start, parts, room = start + room, [], PIECE_BYTES
        parts.append(chunk[start:])
        room -= len(chunk) - start
    yield [*parts, b""], True
