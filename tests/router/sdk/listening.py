"""An SDK listener with stubs behind it, and helpers for its handshake."""

from __future__ import annotations

import asyncio

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.limits import (
    META_SILENCE_S,
    PROTOCOL_VERSION,
)
from holdfast_common.protocol.messages import Hello, MetaRecord, Msg, Role, decode_refusal
from holdfast_common.protocol.stream import Connection, pack
from holdfast_router.meta.directory import Directory
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.sdk.listener import ClientListener
from tests.router.heartbeats import heartbeat
from tests.shard.node.processes import Caller
from tests.support.tenants import TENANT_KEY, meta_of

KEY = TENANT_KEY
META = meta_of()


class Router:
    """A real listener and directory, with stubs in place of the rest of the router."""

    def __init__(self) -> None:
        self.now = 0.0
        self.directory = Directory(lambda: self.now)
        self.alone = False
        self.has_leaders = False
        self.waiting: list[bytes] = []
        self.changing: list[ClientConnection] = []
        self.awaiting_status: list[ClientConnection] = []
        self.connections: list[Connection] = []
        self.listener = ClientListener(
            directory=self.directory,
            alone=lambda: self.alone,
            serves_holders=lambda: self.has_leaders and self.directory.is_confirmed,
            signing_key_of=lambda tenant: b"seal %d" % tenant,
            roles=list,
            unserved=list,
            on_batch=lambda caller, kind, group, request, body: self.waiting.append(body),
            on_watch=lambda caller, group, request, body: None,
            on_status=lambda caller, request: self._collect_status(caller),
            on_admin=lambda caller, request, body: self._change(caller),
            on_rejected=lambda caller, body: None,
            on_waits=lambda caller, request, body: None,
            on_closed=lambda caller: None,
        )

    def _collect_status(self, caller: ClientConnection) -> None:
        caller.asked()
        self.awaiting_status.append(caller)

    def _change(self, caller: ClientConnection) -> None:
        caller.admin_changes += 1
        self.changing.append(caller)

    def hears(self, record: MetaRecord = META) -> None:
        """Deliver a record and a heartbeat from the meta group's leader."""
        self.directory.apply_record(record)
        self.directory.on_beat(heartbeat(record.version))

    def hears_nothing(self) -> None:
        self.now += META_SILENCE_S

    async def start(self) -> None:
        self.server = await asyncio.get_running_loop().create_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    def _accept(self) -> Connection:
        self.connections.append(self.listener.protocol())
        return self.connections[-1]

    async def caller(self, *messages: tuple[int, bytes]) -> Caller:
        """Connect a new caller and send the given messages in a single write."""
        caller = Caller()
        await caller.dial(self.address)
        assert caller.connection.transport is not None
        caller.connection.transport.write(b"".join(pack(kind, 0, 0, body) for kind, body in messages))
        return caller


def hello(size: int = 0, **fields: str) -> bytes:
    """Return the body of a valid HELLO, padded to ``size`` bytes if a size is given."""
    body = encode(Hello(PROTOCOL_VERSION, Role.CLIENT, fields.get("key", KEY)))
    if not size:
        return body
    # The agent field is the padding. A string of 256 to 65,535 bytes has a 3-byte header, and an empty one a 1-byte
    # header.
    return encode(Hello(PROTOCOL_VERSION, Role.CLIENT, fields.get("key", KEY), agent="a" * (size - len(body) - 2)))


async def turned_away(caller: Caller) -> int:
    kind, _, request, body = await caller.next()
    assert (kind, request) == (Msg.REFUSED, 0)
    async with asyncio.timeout(10):
        await caller.closed.wait()
    assert caller.messages.empty()
    return decode_refusal(body).code
