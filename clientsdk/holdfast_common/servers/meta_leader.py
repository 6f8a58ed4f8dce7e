"""Finds the leader of the meta group and sends it changes, for a command that connects to the nodes as a router."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from typing import Final

import msgspec

from holdfast_common.protocol.batches import command_options, internal_request
from holdfast_common.protocol.changes import Change, Changed
from holdfast_common.protocol.errors import Forbidden, Unauthenticated, Unavailable, WrongCluster
from holdfast_common.protocol.frames import Kind, decode_answer_list, encode
from holdfast_common.protocol.messages import (
    META_GROUP,
    GroupRequestBody,
    MetaRecord,
    Msg,
    decode_meta,
    decode_roles,
)
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.protocol.text.addresses import is_loopback, split_address

from .address_book import decode_addresses
from .brief_connection import CONNECTION_ERRORS, BriefConnection, connect_to_node
from .formation import FormationFile
from .links import resolve_all

ATTEMPT_TIMEOUT_S: Final = 3.0
PAUSE_S: Final = 0.2


class MetaLeader:
    """The meta group's leader, whichever node that is. One of ``addresses`` must reach a node, which names the others.

    The methods keep trying while the group has no leader, so the caller must set a deadline. They raise
    :class:`Unavailable` if no node responds, and :class:`Unauthenticated` if the secret or a certificate is rejected.
    Without ``tls``, the secret is sent to other machines only if ``plaintext`` is true.
    """

    def __init__(
        self, formation: FormationFile, addresses: Sequence[str], tls: Certificates | None, *, plaintext: bool
    ) -> None:
        self._formation = formation
        self._addresses = dict.fromkeys(addresses)
        self._tls = tls
        self._plaintext = plaintext
        self._has_reached_node = False
        self._errors: dict[str, Exception] = {}

    @property
    def error_summary(self) -> str:
        """The reason why each address did not lead to the leader in the latest attempt."""
        return "; ".join(f"{address}: {str(error) or 'no response'}" for address, error in self._errors.items())

    async def fetch_meta_record(self) -> MetaRecord:
        """Return the leader's cluster record."""
        with closing(await self._find_leader(wants_record=True)) as link:
            return decode_meta(link.bodies[Msg.META])

    async def apply(self, *changes: Change) -> list[Changed]:
        """Apply the changes in one log entry, exactly once, and return their results."""
        request = internal_request(Kind.CHANGE, [command_options(encode(change)) for change in changes])
        body = encode(GroupRequestBody([], msgspec.Raw(request)))
        while True:
            with closing(await self._find_leader()) as link:
                link.connection.send(Msg.OPS, META_GROUP, 1, body)
                try:
                    async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                        (answers,) = decode_answer_list(await link.receive(Msg.ANSWERS))
                    return msgspec.convert([answers.details.get(index) for index in range(len(changes))], list[Changed])
                except CONNECTION_ERRORS as error:
                    self._errors = {link.connection.peer: error}
            await asyncio.sleep(PAUSE_S)

    async def _find_leader(self, *, wants_record: bool = False) -> BriefConnection:
        """Try all known nodes until one leads the meta group. ``wants_record`` also requests the cluster's metadata."""
        while True:
            resolved = await asyncio.gather(*map(self._resolve, list(self._addresses)))
            addresses = dict.fromkeys(chain.from_iterable(resolved))
            leaders: list[BriefConnection] = []
            try:
                await asyncio.gather(*(self._add_if_leader(leaders, address, wants_record) for address in addresses))
                if leaders:
                    return leaders.pop()
            finally:
                for link in leaders:
                    link.close()
            if not self._has_reached_node:
                denials = Unauthenticated | WrongCluster | ssl.SSLError
                if any(isinstance(error, denials) for error in self._errors.values()):
                    raise Unauthenticated(f"no node accepted the formation file and certificate ({self.error_summary})")
                raise Unavailable(f"no node responded ({self.error_summary})")
            await asyncio.sleep(PAUSE_S)

    async def _resolve(self, address: str) -> list[str]:
        resolved, errors = await resolve_all([address], ATTEMPT_TIMEOUT_S)
        self._errors.update(errors)
        return resolved

    async def _add_if_leader(self, leaders: list[BriefConnection], address: str, wants_record: bool) -> None:
        """Add a connection to the node at this address if it is the leader. Otherwise, record the reason."""
        try:
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                link = await self._connect(address, wants_record)
            link.connection.start_pinging()  # A large record may take long, so only silence ends the wait for it.
            try:
                await self._check_leader(link)
            except BaseException:
                link.close()
                raise
        except CONNECTION_ERRORS as error:
            self._errors[address] = error
        else:
            leaders.append(link)

    async def _connect(self, address: str, wants_record: bool) -> BriefConnection:
        """Connect to a node, asking for the cluster's metadata if ``wants_record``. Refuse unintended plaintext."""
        if self._tls is None and not self._plaintext and not is_loopback(split_address(address)[0]):
            raise Forbidden("an address of another machine needs TLS or --plaintext")
        return await connect_to_node(self._formation, address, self._tls, wants_record=wants_record)

    async def _check_leader(self, link: BriefConnection) -> None:
        """Learn the addresses of the other nodes. Raise :class:`Unavailable` unless the node leads."""
        welcome, roles = link.welcome, decode_roles(await link.receive(Msg.ROLES))
        self._has_reached_node = True
        if welcome.members:  # A node that is too old for routers sends none.
            known = decode_addresses(welcome.members)
            addresses = known.logged | {node: report.address for node, report in known.reported.items()}
            self._addresses |= dict.fromkeys(addresses.values())
        if not any(role.group == META_GROUP and role.node == welcome.node and role.ready for role in roles):
            raise Unavailable(f"node {welcome.node} is not the leader")
