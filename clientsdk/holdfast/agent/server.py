"""The agent's server: it accepts and authenticates connections, and detects when their processes exit."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import socket
import time
from collections import Counter
from collections.abc import Hashable, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, cast

import msgspec

from holdfast._transport.api_keys import key_of_file
from holdfast._transport.dialing import RETRY_S_MAX
from holdfast._transport.url import Address
from holdfast._util.clock import boottime_ms
from holdfast.core.agent_refusals import lock_refusal_of
from holdfast.core.key_source import OTHER_TENANT
from holdfast.errors import (
    BadMessage,
    Forbidden,
    HoldfastError,
    InvalidArgument,
    Overloaded,
    TooLarge,
    Unauthenticated,
    VersionMismatch,
)
from holdfast.protocol.errors import Code
from holdfast.protocol.frames import UNREADABLE, encode
from holdfast.protocol.limits import (
    CONNECTIONS_MAX,
    CONNECTIONS_PER_ADDRESS_MAX,
    HELLO_BYTES_MAX,
    PROTOCOL_VERSION,
)
from holdfast.protocol.messages import Hello, Msg, Role, Welcome, decode_hello, decode_refusal
from holdfast.protocol.security.api_keys import split_key
from holdfast.protocol.security.tls import ClientTls, trust_of
from holdfast.protocol.stream import HEADER_BYTES, Splitter, pack
from holdfast.servers.connections import HELLO_TIMEOUT_S, Acceptor, AddressLimit

from .callers import Caller, CallerEnded, caller_of, is_memory_gone, memory_of, pidfd_of
from .connection import REQUEST_BYTES_MAX, ProcessConnection
from .core import SWEEP_MS, Agent, Process
from .key_client import DEFAULTS, Outlet, Reply, Settings
from .login_limit import LoginLimit
from .quiet import Attend
from .revocations import apply_revocations
from .saved import SavedAgent, SavedCaller, SavedConnection
from .tunnel import End, Routers
from .upstream import KeyLink

IDENTITY_CHARS_MAX: Final = 64
KEYS_MAX: Final = 1_000
"""The maximum number of API keys in use at a time. Each has its own router connection."""
KEY_IDLE_S: Final = 120.0
"""The time for which an API key's router connection stays open after the last process with that key has left.

This is longer than any lock delay, because the agent keeps the locks of an exited process during the delay.
"""
SETTLE_LOOK_S: Final = 0.002
PROCESSES_SHOWN_MAX: Final = 1_000

log = logging.getLogger("holdfast.agent")


@dataclass(frozen=True, slots=True)
class Known:
    """The server's record of a process."""

    caller: Caller
    key: str = field(repr=False)
    pidfd: int | None
    uses_key_file: bool
    memory: int | None
    """The descriptor that shows whether the process has replaced its program."""
    sends_new_keys: bool = False
    """Whether the process has a key file of its own. With ``uses_key_file``, the agent reads one for it."""

    @property
    def may_change_key(self) -> bool:
        return self.uses_key_file or self.sends_new_keys


class AgentServer:
    """The agent's server. ``key_files`` maps a user id to the file with the API key for processes that send no key."""

    def __init__(
        self,
        address: Address,
        key_files: Mapping[int, str],
        settings: Settings = DEFAULTS,
        tls: ClientTls = None,
    ) -> None:
        self._address = address
        self._settings = settings
        self.trust = trust_of(tls) if address.tls else None
        """The CAs by which routers are verified, or None without TLS."""
        self._key_files = key_files
        self._tunnel_keys: dict[int, str] = {}
        """The last key from each user's key file that a router accepted for a tunnel."""
        self._key_changes = 0
        """The number of KEY requests that wait for the service."""
        self._loop = asyncio.get_running_loop()
        self._acceptor = Acceptor(partial(Door, self), tls=None, on_failed=lambda address, why: None)
        self._limit = AddressLimit(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX)
        self._logins = LoginLimit(self._loop.time, KEYS_MAX)
        self.routers = Routers(address, self.trust)
        self._links: dict[str, KeyLink] = {}
        self._idle_timers: dict[str, asyncio.TimerHandle] = {}
        """The timers that close unused router connections, by API key."""
        self._closing_links: set[asyncio.Task[None]] = set()
        """The tasks that are closing unused router connections."""
        self._known: dict[Process, Known] = {}
        self._connections: set[ProcessConnection] = set()
        self._tunnels: set[End] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._started_s = time.monotonic()
        self._sweep: asyncio.TimerHandle
        self.is_closing = False
        self.is_paused = False
        self.agent = Agent(secrets.token_hex(8))
        self.agent.on_forgotten = self._forgotten
        self.agent.on_new_key = lambda process, key, reply: self._spawn(self._replace_key(process, key, reply))
        self.agent.attend_of = self._attend_of

    def serve(self, listening: list[socket.socket]) -> None:
        self.accept_from(listening)
        self._sweep = self._loop.call_later(SWEEP_MS / 1000, self._run_sweep)

    def accept_from(self, listening: list[socket.socket]) -> None:
        """Accept connections from these sockets instead of the previous ones."""
        self._acceptor.pause()
        self._acceptor.serve(listening)

    def _run_sweep(self) -> None:
        self._sweep = self._loop.call_later(SWEEP_MS / 1000, self._run_sweep)
        for process in [*self._known]:  # Forked children may keep the connections open after an exec.
            if process.held or process.asked:
                self.notice_exec(process)
        self.agent.sweep()
        self._check_keys()

    # Quiet grants.

    def _attend_of(self, outlet: Outlet) -> Attend | None:
        if self.is_paused or self.is_closing:
            return None
        return lambda then: self._spawn(cast(ProcessConnection, outlet).attend(then))

    async def _end_quiet_grants(self) -> None:
        """Wait until no process can release a lock without the agent noticing. Processes must then ask again."""
        ended = []
        for process in [*self.agent.processes.values()]:
            for grants in process.stop_quiet_grants():
                ended.append(asyncio.Event())
                grants.end(ended[-1].set)
        for event in ended:
            await event.wait()

    # Reloading. The next run takes over everything except tunnels, whose SDKs reconnect.

    async def settle(self, seconds: float) -> bool:
        """Stop reading requests, and wait until the state can be saved. On timeout, resume serving and return False."""
        self.is_paused = True
        self._acceptor.pause()
        for connection in self._connections:
            connection.update_flow_control()
        await self._end_quiet_grants()
        began = self._loop.time()
        while True:
            for link in self._links.values():
                link.core.send_deferred()
            await asyncio.sleep(SETTLE_LOOK_S)
            if self._is_settled:
                return True
            if self._loop.time() > began + seconds:
                self.go_on()
                return False
            for connection in [*self._connections]:
                late = self._loop.time() > began + seconds / 2 and connection.stream.has_unsent
                if late or connection.stream.unfinished is None:
                    connection.stream.abort()  # The process is not reading, or is sending an oversized message.

    @property
    def _is_settled(self) -> bool:
        return (
            all(link.upstream.is_settled for link in self._links.values())
            and not self._key_changes
            and all(process.is_settled for process in self.agent.processes.values())
            and not any(connection.stream.has_unsent for connection in self._connections)
        )

    def go_on(self) -> None:
        self.is_paused = False
        self._acceptor.resume()
        for connection in self._connections:
            connection.update_flow_control()

    def save(self) -> SavedAgent:
        """Return the state for the next run. Call :meth:`settle` first. This server keeps using the saved
        descriptors."""
        keys = [*self._links]
        saved = [link.upstream.save(key, link.welcome) for key, link in self._links.items()]
        upstreams = [link.upstream for link in self._links.values()]
        callers = []
        for process, known in self._known.items():
            connections = [cast(ProcessConnection, outlet).save() for outlet in process.outlets]
            _, identity, _ = cast(tuple[int, str, Hashable], process.key)
            callers.append(
                SavedCaller(
                    keys.index(known.key), identity, known.caller.pid, known.caller.uid, known.pidfd, connections,
                    process.save(upstreams), known.uses_key_file, known.memory, known.sends_new_keys,
                )
            )  # fmt: skip
        return SavedAgent(self.agent.instance, saved, callers)

    async def resume(self, saved: SavedAgent) -> None:
        """Restore the state of the previous run. Call this before :meth:`serve`."""
        self.agent.instance = saved.instance
        links = [self._new_link(key.key) for key in saved.keys]
        connections = [
            [await self._resumed(each, caller, links[caller.key]) for each in caller.connections]
            for caller in saved.callers
        ]
        for known, link in zip(saved.keys, links, strict=True):
            self._links[known.key] = link
            link.start()
            link.welcome = known.welcome
            link.upstream.resume(known)
        for caller, theirs in zip(saved.callers, connections, strict=True):
            key, link = saved.keys[caller.key].key, links[caller.key]
            who, uses_key_file = Caller(caller.pid, caller.uid), caller.uses_key_file
            if uses_key_file is None:
                uses_key_file = key == self._keys_in_files({caller.uid}).get(caller.uid)
            memory = caller.memory if caller.memory is not None else memory_of(caller.pidfd)
            record = Known(who, key, caller.pidfd, uses_key_file, memory, caller.sends_new_keys)
            process = self._new_process(caller.identity, link, record)
            process.resume(caller.process, [*theirs], [each.upstream for each in links])
            for connection in theirs:
                connection.process = process
                if connection.stream.closed:
                    process.disconnected(connection)
        for link in links:
            self._spawn(self._ready_again(link))

    async def _resumed(self, saved: SavedConnection, caller: SavedCaller, link: KeyLink) -> ProcessConnection:
        connection = ProcessConnection(self, Caller(caller.pid, caller.uid), None, link)
        self.enter(connection.caller)
        self._connections.add(connection)
        stream = socket.socket(fileno=saved.descriptor)
        stream.setblocking(False)
        stream.set_inheritable(False)
        await self._loop.connect_accepted_socket(lambda: connection.stream, stream)
        connection.stream.data_received(saved.unfinished)
        return connection

    async def _ready_again(self, link: KeyLink) -> None:
        while not link.core.ready:
            with contextlib.suppress(HoldfastError):
                await link.ready()
            await asyncio.sleep(0 if link.core.ready else RETRY_S_MAX)
        for process in self.agent.processes.values():
            if process.uses(link.upstream):
                process.upstream_ready()
        for connection in [*self._connections]:
            if connection.link is link:
                connection.replay_buffered()

    async def close(self) -> None:
        """Shut down and cancel waiting acquires. Processes keep their locks and reclaim them from the next agent."""
        self.is_closing = True
        self._acceptor.close()
        self._sweep.cancel()
        await self._end_quiet_grants()
        for process in [*self.agent.processes.values()]:
            process.leave()
        for link in self._links.values():
            link.upstream.idle.close()
        await asyncio.gather(*(link.close() for link in self._links.values()), *self._closing_links)
        for connection in [*self._connections]:
            connection.stream.close()
        for end in [*self._tunnels]:
            end.close()
        for task in self._tasks:
            task.cancel()

    # Connections.

    def enter(self, caller: Caller) -> bool:
        """Count a new connection, or return False if a limit is reached. Call :meth:`leave` for each counted
        connection."""
        return self._limit.enter(f"uid {caller.uid}")

    def leave(self, caller: Caller) -> None:
        self._limit.leave(f"uid {caller.uid}")

    def begin(self, door: Door, kind: int, request: int, body: bytes | None) -> None:
        """Handle the first message of a connection. Raise an error if the connection is rejected."""
        if body is None:
            raise TooLarge(f"the first message must be at most {HELLO_BYTES_MAX} bytes")
        if kind == Msg.STATUS:
            if door.caller.uid not in (0, os.getuid()):
                raise Forbidden("only the agent's own user and root may read its status")
            door.transport.write(pack(Msg.STATUS, 0, request, encode(self.status())))
            door.transport.close()
            return
        if kind != Msg.HELLO:
            raise BadMessage("the first message must be HELLO")
        hello = decode_hello(body)
        if hello.version != PROTOCOL_VERSION:
            raise VersionMismatch(f"the protocol version must be {PROTOCOL_VERSION}, got {hello.version}")
        door.uses_key_file = not hello.key
        hello.key = hello.key or self._present_key(door.caller, hello.identity) or self._key_for(door.caller.uid, hello)
        if hello.key not in self._links or self._links[hello.key].welcome is None:
            self._logins.admit(door.caller, hello.key)
        if hello.role == Role.CLIENT:
            self._spawn(self._tunnel(door, hello, body))
        elif hello.role == Role.PROCESS:
            if not 0 < len(hello.identity) <= IDENTITY_CHARS_MAX:
                raise BadMessage(
                    f"identity must be 1 to {IDENTITY_CHARS_MAX} characters long, got {len(hello.identity)}"
                )
            self._spawn(self._welcome(door, hello, request))
        else:
            raise BadMessage(f"the role must be client or process, got {hello.role!r}")

    def _spawn(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Key files.

    def _key_for(self, uid: int, hello: Hello) -> str:
        """Return the key for a HELLO without one. A tunnel's client may hold locks, so it outlasts an unusable file."""
        try:
            return self._key_of(uid)
        except InvalidArgument:
            if hello.role != Role.CLIENT or uid not in self._tunnel_keys:
                raise
            return self._tunnel_keys[uid]

    def _key_of(self, uid: int) -> str:
        file = self._key_files.get(uid)
        if file is None:
            raise Unauthenticated(f"no API key: set HOLDFAST_API_KEY, or start the agent with --key-file {uid}:FILE")
        key = key_of_file(file, f"--key-file {uid}")
        if split_key(key) is None:
            raise InvalidArgument(f"--key-file {uid} names {file}, which contains only a part of a key")
        return key

    def _present_key(self, caller: Caller, identity: str) -> str | None:
        """Return a valid API key that a known process already uses: its current key, or one under which it holds locks.

        The process's key file may now be empty or contain a wrong key, but the process must still be able to release
        its locks.
        """
        for tenant in {link.tenant for link in self._links.values()}:
            process = self.agent.processes.get((caller.pid, identity, tenant))
            if process is None or self._known[process].caller.uid != caller.uid:
                continue
            for key in (self._known[process].key, *self._links):
                if self._links[key].refusal is None and process.uses(self._links[key].upstream):
                    return key
        return None

    def _keys_in_files(self, uids: set[int]) -> dict[int, str]:
        """Read the key files of these users. Skip a file that cannot be read, for example because it is being
        written."""
        keys = {}
        for uid in uids:
            with contextlib.suppress(HoldfastError):
                keys[uid] = self._key_of(uid)
        return keys

    def _check_keys(self) -> None:
        if self._key_files and not self.is_paused:
            self._follow_key_files()
        apply_revocations(self._links.values(), [*self._known], lambda process: self._known[process].may_change_key)

    async def _replace_key(self, process: Process, key: str, reply: Reply) -> None:
        """Handle KEY: switch the process to the key once the service has accepted it for the same tenant."""
        known, is_new = self._known.get(process), key not in self._links
        if known is None:
            return
        self._key_changes += 1
        try:
            if not known.sends_new_keys or split_key(key) is None:
                raise InvalidArgument("KEY must contain an API key, and follow a HELLO with key_file_tenant")
            if is_new:
                self._logins.admit(known.caller, key)
            link = self._link(key)
            self._expect_use(key)
            await link.ready()
            _check_link(link, reply.upstream.core.tenant)
        except HoldfastError as error:
            if is_new and isinstance(error, Unauthenticated):
                self._logins.failed(known.caller, key)
            reply.set_exception(error)
            return
        finally:
            self._key_changes -= 1
        self._logins.succeeded(key)
        if process in self._known:
            self._change_key(process, key)
            reply.done_here()

    def _follow_key_files(self) -> None:
        """Switch connected processes to the API key that is now in their key file, once the service has accepted that
        key."""
        followers = {process: known for process, known in self._known.items() if known.uses_key_file}
        keys = self._keys_in_files({known.caller.uid for known in followers.values()})
        for process, known in followers.items():
            key = keys.get(known.caller.uid, known.key)
            if key == known.key or (key not in self._links and len(self._links) >= KEYS_MAX):
                continue
            link = self._link(key)
            link.start()
            self._expect_use(key)
            if link.core.ready and link.keys.revocation is None and link.tenant == self._links[known.key].tenant:
                self._change_key(process, key)

    def _change_key(self, process: Process, key: str) -> None:
        """Use this key for the process's new requests. Its existing locks stay with the link that acquired them."""
        known, link = self._known[process], self._links[key]
        if key == known.key:
            return
        self._known[process] = replace(known, key=key)
        self._links[known.key].keys.successor, link.keys.has_file = key, True
        process.upstream = link.upstream
        process.set_revocation(link.keys.revocation)
        for connection in cast(list[ProcessConnection], [*process.outlets]):
            connection.link = link
            connection.replay_buffered()
        self._expect_use(known.key)

    # Processes.

    async def _welcome(self, door: Door, hello: Hello, request: int) -> None:
        try:
            link = self._link(hello.key)
            try:
                await link.ready()
            except (Unauthenticated, Forbidden):
                self._logins.failed(door.caller, hello.key)
                self._close_unused(hello.key)  # Otherwise the link would keep retrying the rejected key.
                raise
            _check_link(link, hello.key_file_tenant)
            self._logins.succeeded(hello.key)
            if door.is_gone or self.is_closing:
                self._expect_use(hello.key)
                return
            process = self._process(door, hello, link)
            process.describe(hello.process)
        except HoldfastError as error:
            self._expect_use(hello.key)
            door.refuse(request, error)
            return
        except CallerEnded:
            self._expect_use(hello.key)
            door.transport.abort()
            return
        assert link.welcome is not None, "a ready link must have received WELCOME"
        connection = ProcessConnection(self, door.caller, process, link)
        self._connections.add(connection)
        door.hand_over(connection.stream)
        connection.stream.send(Msg.WELCOME, 0, request, encode(self._welcome_of(link.welcome)))
        process.connected(connection)
        connection.update_flow_control()
        connection.stream.data_received(door.after_first)

    def _welcome_of(self, router: Welcome) -> Welcome:
        return Welcome(
            PROTOCOL_VERSION, router.cluster, router.tenant, identity=self.agent.instance,
            signing_key=router.signing_key, role=router.role, prefix=router.prefix,
        )  # fmt: skip

    def _link(self, key: str) -> KeyLink:
        found = self._links.get(key)
        if found is None:
            if len(self._links) >= KEYS_MAX:
                raise Overloaded(f"too many API keys are in use on this machine (limit: {KEYS_MAX})", 1000)
            found = self._links[key] = self._new_link(key)
        return found

    def _new_link(self, key: str) -> KeyLink:
        link = KeyLink(self._address, key, self.trust, self._settings)
        link.on_revoked = self._check_keys
        return link

    def _expect_use(self, key: str) -> None:
        """Restart the timer that closes the key's router connection if no process is using it."""
        self._cancel_idle_timer(key)
        self._idle_timers[key] = self._loop.call_later(KEY_IDLE_S, self._close_unused, key)

    def _cancel_idle_timer(self, key: str) -> None:
        timer = self._idle_timers.pop(key, None)
        if timer is not None:
            timer.cancel()

    def _close_unused(self, key: str) -> None:
        self._cancel_idle_timer(key)
        link = self._links.get(key)
        if link is None or self.is_closing:
            return
        if any(process.uses(link.upstream) for process in self.agent.processes.values()):
            self._expect_use(key)
        else:
            del self._links[key]
            link.upstream.idle.close()  # Otherwise closing the link would release locks during their lock delay.
            closing = self._loop.create_task(link.close())
            self._closing_links.add(closing)
            closing.add_done_callback(self._closing_links.discard)

    def _process(self, door: Door, hello: Hello, link: KeyLink) -> Process:
        """Find or create the process of a connection. Raise :class:`CallerEnded` if it has already exited."""
        caller, sends_new_keys = door.caller, hello.key_file_tenant is not None
        for scope in (hello.key, link.tenant):
            process = self.agent.processes.get((caller.pid, hello.identity, scope))
            if process is not None and (door.uses_key_file or sends_new_keys or process.upstream is link.upstream):
                known = self._known[process]
                if known.memory is not None and is_memory_gone(known.memory):
                    # Either the new program has the same identity, or the old one connected just before its exec.
                    os.close(known.memory)
                    known, process.hides_exec = replace(known, memory=None), True
                self._known[process] = replace(known, caller=caller)  # Its user id may have changed.
                # A HELLO with the previous key may have been overtaken by KEY, and must not undo that change.
                if not process.uses(link.upstream) and (door.uses_key_file or process.upstream.refusal is not None):
                    self._change_key(process, hello.key)
                return process
        pidfd = pidfd_of(door.socket, caller, door.accepted_ms)
        known = Known(caller, hello.key, pidfd, door.uses_key_file, memory_of(pidfd), sends_new_keys)
        return self._new_process(hello.identity, link, known)

    def _new_process(self, identity: str, link: KeyLink, known: Known) -> Process:
        # Include the pid, because a child forked by C code has its parent's identity. For a key file use the tenant,
        # because the key may be replaced by another key of the same tenant.
        scope = link.tenant if known.may_change_key else known.key
        link.keys.has_file |= known.may_change_key
        process = self.agent.process(
            (known.caller.pid, identity, scope), link.upstream, end_is_seen=known.pidfd is not None
        )
        process.hides_exec = known.memory is None
        if pid := known.caller.pid:
            process.predecessors = [each for each, its in self._known.items() if each.held and its.caller.pid == pid]
            for predecessor in process.predecessors:
                self.notice_exec(predecessor)
        self._known[process] = known
        if known.pidfd is not None:
            self._loop.add_reader(known.pidfd, self._ended, process)
        return process

    def notice_exec(self, process: Process) -> None:
        """Check whether the process has replaced the program that connected."""
        known = self._known.get(process)
        if known is not None and known.memory is not None and not process.is_replaced and is_memory_gone(known.memory):
            process.replaced()
            self._disconnect(process)

    def _ended(self, process: Process) -> None:
        process.ended()
        self._disconnect(process)

    def _disconnect(self, process: Process) -> None:
        """Close the connections of a program that is gone. Its child processes may still have copies of its sockets."""
        for connection in [*process.outlets]:
            cast(ProcessConnection, connection).stream.abort()

    def _forgotten(self, process: Process) -> None:
        known = self._known.pop(process)
        if known.pidfd is not None:
            self._loop.remove_reader(known.pidfd)
            os.close(known.pidfd)
        if known.memory is not None:
            os.close(known.memory)
        self._expect_use(known.key)

    def disconnected(self, connection: ProcessConnection) -> None:
        self._connections.discard(connection)
        self.leave(connection.caller)

    # Tunnels for SDK clients.

    async def _tunnel(self, door: Door, hello: Hello, body: bytes) -> None:
        def on_closed() -> None:
            self._tunnels.discard(near)
            self.leave(door.caller)

        if door.is_gone:
            return
        near, far = End(on_closed), End(lambda: None, partial(self._note_tunnel_login, door, hello.key))
        near.other, far.other = far, near
        # A router with too many connections sends its refusal at once, so the near end must be ready first.
        door.transport.pause_reading()
        door.hand_over(near)
        self._tunnels.add(near)
        try:
            await self.routers.connect(far, hello.turn)
        except HoldfastError as error:
            door.refuse(0, error)
            return
        if near.is_closed or self.is_closing:
            far.close()
            return
        fields = msgspec.msgpack.decode(body)
        fields[2:3] = [hello.key]  # The client may have omitted the key.
        far.write(pack(Msg.HELLO, 0, door.first_request, encode(fields)) + door.after_first)
        near.transport.resume_reading()

    def _note_tunnel_login(self, door: Door, key: str, first: bytes) -> None:
        """Record whether the router's first message in a tunnel accepts or rejects the API key."""
        with contextlib.suppress(HoldfastError, *UNREADABLE):
            for kind, _, _, body in Splitter().feed(first):
                if kind == Msg.REFUSED and decode_refusal(body or b"").code in (Code.UNAUTHENTICATED, Code.FORBIDDEN):
                    self._logins.failed(door.caller, key)
                elif kind == Msg.WELCOME:
                    self._logins.succeeded(key)
                    if door.uses_key_file:
                        self._tunnel_keys[door.caller.uid] = key
                return

    # Status.

    @property
    def links(self) -> Mapping[str, KeyLink]:
        """The router connections, by API key."""
        return self._links

    def connection_counts(self) -> dict[str, int]:
        return {"process": len(self._connections), "tunnel": len(self._tunnels)}

    def status(self) -> dict[str, Any]:
        """Return the data for ``holdfast agent status``. It contains no secrets."""
        processes = [*self._known]
        held = Counter(lock.upstream for process in processes for lock in process.held.values())
        awaited = Counter(lock.upstream for process in processes for lock in process.asked.values())
        return {
            "pid": os.getpid(),
            "instance": self.agent.instance,
            "uptime_s": round(time.monotonic() - self._started_s, 1),
            "routers": [f"{host}:{port}" for host, port in self._address.hosts],
            "connections": len(self._connections),
            "tunnels": len(self._tunnels),
            "keys": [
                {
                    "key": (split_key(key) or ("", ""))[0],
                    "connected": link.core.connected,
                    "trouble": "" if link.core.connected else link.core.trouble,
                    "processes": sum(process.upstream is link.upstream for process in processes),
                    "held": held[link.upstream],
                    "awaited": awaited[link.upstream],
                    "idle": len(link.upstream.idle),
                    **link.upstream.counts(),
                }
                for key, link in self._links.items()
            ],
            "processes": [
                {
                    "pid": self._known[process].caller.pid,
                    "uid": self._known[process].caller.uid,
                    "connections": len(process.outlets),
                    "held": len(process.held),
                    "awaited": len(process.asked),
                }
                for process in processes[:PROCESSES_SHOWN_MAX]
            ],
        }


def _check_link(link: KeyLink, tenant: int | None) -> None:
    """Raise an error if the link's key is rejected, or belongs to another tenant than the process requires."""
    if link.refusal is not None:
        raise copy(link.refusal)
    if tenant and tenant != link.tenant:
        raise Forbidden(OTHER_TENANT)


class Door(asyncio.Protocol):
    """The asyncio protocol of a new connection, until its first message shows whether it is a process or a tunnel."""

    def __init__(self, server: AgentServer) -> None:
        self._server = server
        self._data = b""
        self._has_entered = False
        self._has_begun = False
        self._timer: asyncio.TimerHandle
        self.is_gone = False
        self.accepted_ms = boottime_ms()
        self.caller = Caller(0, -1)
        self.transport: asyncio.Transport
        self.socket: socket.socket
        self.first_request = 0
        self.uses_key_file = False
        self.after_first = b""
        """The bytes that were received after the first message."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.socket = transport.get_extra_info("socket")
        self._timer = asyncio.get_running_loop().call_later(HELLO_TIMEOUT_S, self._late)
        self.caller = caller_of(self.socket)
        self._has_entered = self._server.enter(self.caller)
        if not self._has_entered:
            self.refuse(0, Overloaded("the agent has too many connections", 1000))

    def _late(self) -> None:
        self.refuse(0, BadMessage(f"the first message must be HELLO and arrive within {HELLO_TIMEOUT_S:g} s"))

    def data_received(self, data: bytes) -> None:
        if self._has_begun:
            self.after_first += data
            if len(self.after_first) > REQUEST_BYTES_MAX:
                self.transport.abort()
            return
        self._data += data
        request = 0
        try:
            for kind, _, request, body in Splitter(HELLO_BYTES_MAX).feed(self._data):
                self._has_begun = True
                self._timer.cancel()
                self.first_request = request
                self.after_first = self._data[HEADER_BYTES + len(body or b"") :]
                self._server.begin(self, kind, request, body)
                return
        except UNREADABLE as error:
            self.refuse(request, BadMessage(f"invalid HELLO: {error}"))
        except HoldfastError as error:
            self.refuse(request, error)

    def refuse(self, request: int, error: HoldfastError) -> None:
        self._timer.cancel()
        self._has_begun = True
        if not self.transport.is_closing():  # uvloop raises an error for a write to a closed connection.
            self.transport.write(pack(Msg.REFUSED, 0, request, encode(lock_refusal_of(error))))
            self.transport.close()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Pass the connection to ``protocol``, which must call :meth:`AgentServer.leave` when the connection closes."""
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_gone = True
        self._timer.cancel()
        if self._has_entered:
            self._server.leave(self.caller)
