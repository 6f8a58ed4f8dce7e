"""The pool of connections from a process to its agent. It opens and reuses connections and classifies failures.

This module does no I/O. Its steps are coroutines that await only the transport, so either the calling thread or an
event loop can run them.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from traceback import clear_frames
from typing import Any, Final, Protocol

from holdfast.core.service_id import ServiceId
from holdfast.core.too_old import read_welcome
from holdfast.errors import Forbidden, HoldfastError, OutcomeUnknown, Throttled, Unauthenticated, Unavailable
from holdfast_common.protocol.agent import AgentMsg, Listen, Lost, decode_acquire
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Msg, hello_with_process

RETRY_MS: Final = 20.0
RETRY_MS_MAX: Final = 250.0
"""The longest pause between two attempts to reach the agent. ``RETRY_MS`` is the first pause."""
LOSS_POLL_MS: Final = 1.0
"""The minimum time between two checks of a connection for unread loss notifications."""
IDLE_MS: Final = 10_000.0
"""The idle time after which a connection is closed, unless it is the only one."""
LISTEN_AGAIN_MS: Final = 250.0
"""The minimum time between two repeated requests for quiet grants, which the agent may decline."""
_listen: Final = partial(Listen, hands_over=True, reconnects=True, throttling=True, hands_over_expired=True)
_LISTEN: Final = encode(_listen())
_LISTEN_QUIETLY: Final = encode(_listen(quiet=True))
_RETRIED_WITH_NEW_KEY: Final = (AgentMsg.ACQUIRE, AgentMsg.LOOK, AgentMsg.GET)
"""The requests that are sent again if their key was rejected and the key file has a new one."""

Step = Coroutine[Any, Any, None]


def extra_timeout_ms(kind: int, body: bytes) -> int:
    """Return how much longer than usual a request waits for an agent that does not respond to a ping.

    Closing the connection would cost a waiting acquire its place in the queue. That place lasts as long as the lease,
    which a slow or reloading agent may yet renew.
    """
    return decode_acquire(body).ttl_ms if kind == AgentMsg.ACQUIRE else 0


class ConnectionLost(OutcomeUnknown):
    """The agent exited, closed the connection or stopped responding, and there is still time to retry the request."""


class NotHeard(ConnectionLost):
    """The agent had already exited when the request was sent, so it never received the request."""


class Connection(Protocol):
    """A connection to the agent, used for one request at a time.

    A connection failure is an ``OSError`` with an ``errno``. An ``OSError`` without one comes from a signal handler.
    """

    has_sent: bool
    """Whether the latest request was sent completely."""
    used_ms: float
    """The time at which the connection was last returned to the pool."""
    takeovers: int
    """The pool's count of changes to another agent when it opened the connection."""

    @property
    def calm(self) -> int | None:
        """A number that changes whenever anything is read but a HELD or DONE for the current request.

        It is None if the connection does not support quiet releases. :meth:`post` is then never called.
        """

    def post(self, kind: int, body: bytes) -> bool:
        """Write a message without blocking, and then return whether the connection has no unread data and is open."""

    async def exchange(self, kind: int, body: bytes, until_ms: float, limit_ms: float = 0.0) -> bytes | HoldfastError:
        """Send a request, and return the body of the response or the error that the agent reported.

        Raise ``TimeoutError`` at ``until_ms``, or earlier if the agent does not respond to a ping. ``limit_ms`` is the
        time left until ``until_ms``, if the caller knows it.
        """

    def read_losses(self) -> None:
        """Process the loss notifications that have already arrived, without blocking."""

    async def listen(self) -> None:
        """Process loss notifications as they arrive, until the connection fails."""

    def interrupt(self) -> None:
        """Make :meth:`listen` fail."""

    def close(self) -> None: ...


class Dialer(Protocol):
    """The interface between the pool and a transport."""

    @property
    def path(self) -> str:
        """The path of the agent's socket, for error messages."""

    @property
    def has_routers(self) -> bool:
        """Whether the client can fall back to routers when there is no agent, instead of waiting for one."""

    def is_there(self) -> bool:
        """Return whether an agent listens on the socket."""

    async def dial(self, limit_ms: float, on_lost: Callable[[Lost], None]) -> Connection:
        """Open a connection. Raise ``BlockingIOError`` if the agent's backlog is full."""

    async def pause(self, delay_ms: float) -> None: ...

    async def exclusively(self, step: Callable[[], Awaitable[Connection]], limit_ms: float) -> Connection | None:
        """Run the step while no other exclusive step runs. Return None if it cannot start within ``limit_ms``."""


class KeyFile(Protocol):
    """The interface between the pool and a key file."""

    changed_ms: float
    """The time at which the agent last accepted a new key."""

    def hellos(self, hello: bytes) -> dict[str, bytes]:
        """Return a copy of ``hello`` for each key to try, in order."""

    def on_accepted(self, key: str, tenant: int) -> None:
        """Record the key of a successful handshake. Raise :class:`Forbidden` if it would change the tenant."""

    async def update(self) -> HoldfastError | None:
        """Read the file, and send its key to the agent if it is new."""


class ReleasingHold(Protocol):
    """The interface of a hold whose RELEASE is being sent to the agent."""

    is_released: bool


class GrantConnection:
    """The connection that carried an ACQUIRE, and its ``calm`` just before. :meth:`AgentPool.request` sets both."""

    __slots__ = ("calm", "connection")

    connection: Connection
    calm: int | None


class AgentPool:
    """The agent connections of one process. Any thread may use the pool, and so may a signal handler during a request.

    After an agent restart, ``reclaim(connection, instance, until_ms)`` runs before any other request is sent.
    """

    def __init__(
        self,
        dialer: Dialer,
        clock: Callable[[], float],
        hello: bytes,
        on_lost: Callable[[Lost], None],
        reclaim: Callable[[Connection, str, float], Step],
    ) -> None:
        self._dialer = dialer
        self._clock = clock
        self._hello = hello
        self.identify: Callable[[bytes], bytes] = lambda hello: hello
        """Returns the HELLO for a new connection."""
        self.key_file: KeyFile | None = None
        self.service_id = ServiceId()
        self._on_lost = on_lost
        self._reclaim = reclaim
        self.idle_connections: deque[Connection] = deque()
        """The idle connections (lock-free), most recently used first, so that :meth:`post` finds its own at once."""
        self.agent_instance = ""
        """The id of the agent instance that knows this process's locks."""
        self._takeovers = 0
        """The number of times that the process has turned to another agent instance."""
        self.tenant, self.signing_key = 0, b""
        self.losses_read_ms = 0.0
        """The time up to which all loss notifications have been read."""
        self._listen_again_ms = 0.0
        self.waits_for_agent = True
        """Whether :meth:`connect` waits for an agent that is starting."""
        self.is_closed = False

    def set_process_info(self, process: bytes) -> None:
        """Set the packed description of this process. Call this before the first request."""
        self._hello = hello_with_process(self._hello, process)

    async def request(
        self,
        kind: int,
        body: bytes | Callable[[], bytes],
        now_ms: float,
        limit_ms: float,
        hold: ReleasingHold | None = None,
        way: GrantConnection | None = None,
    ) -> bytes | HoldfastError:
        """Send a request, and return the body of the response or the error.

        Errors are returned, not raised, so an exception from this method always means that it was interrupted. If
        ``body`` is a callable, it is called after connecting, and therefore after locks have been reclaimed from a
        restarted agent.
        """
        until_ms = now_ms + limit_ms
        try:
            connection = self.idle_connections.popleft()
        except IndexError:
            try:
                connection = await self.connect(until_ms)
            except HoldfastError as error:
                return error
            limit_ms = 0.0
        if way is not None:
            way.connection, way.calm = connection, connection.calm
        elif hold is not None:
            was_released = hold.is_released
            hold.is_released = True  # Set only now, so that an earlier reclaim reports the lock as in use.
        try:
            response = await connection.exchange(kind, body if isinstance(body, bytes) else body(), until_ms, limit_ms)
        except OSError as error:
            connection.close()
            if error.errno is None:
                raise
            if isinstance(error, TimeoutError) and self._clock() >= until_ms:
                return OutcomeUnknown(f"the agent at {self._dialer.path} did not respond in time")
            self.close_idle()  # If one connection has failed, the others most likely have too.
            if not connection.has_sent and hold is not None:
                hold.is_released = was_released
            error_type = ConnectionLost if connection.has_sent else NotHeard
            return error_type(f"lost the connection to the agent at {self._dialer.path}: {error}")
        except BaseException:
            connection.close()  # The response may still arrive, so the connection cannot be reused.
            raise
        if connection.takeovers != self._takeovers:
            connection.close()  # The new agent would never learn of a lock that the previous one grants.
            return ConnectionLost(f"another agent has taken over {self._dialer.path}")
        self.losses_read_ms = connection.used_ms = self._clock()
        self.idle_connections.appendleft(connection)
        if self.is_closed:  # Check last: another thread may have just closed the pool.
            self.close_idle()
        elif len(self.idle_connections) > 1:
            self._close_unused()
        if (
            self.key_file is not None
            and isinstance(response, Unauthenticated)
            and response.definite
            and kind in _RETRIED_WITH_NEW_KEY
        ):
            await self.key_file.update()
            if self.key_file.changed_ms > now_ms:
                return await self.request(kind, body, self._clock(), until_ms - self._clock(), hold, way)
        return response

    def post(
        self, grant_connection: GrantConnection, kind: int, body: bytes, hold: ReleasingHold | None = None
    ) -> bool:
        """Send a message on the connection of a grant, without waiting for a response.

        Return whether the message was sent and the agent had sent nothing unusual there since the grant was requested.
        """
        connection = grant_connection.connection
        try:
            self.idle_connections.remove(connection)
        except ValueError:  # It is closed, or another thread is using it.
            return False
        is_undisturbed = False
        try:
            if connection.calm == grant_connection.calm:
                if hold is not None:
                    hold.is_released = True
                is_undisturbed = connection.post(kind, body)
        except BaseException as error:
            connection.close()
            if not isinstance(error, OSError) or error.errno is None:
                raise
            if hold is not None:
                hold.is_released = False
            return False
        self.idle_connections.appendleft(connection)
        if self.is_closed:  # Another thread closed the pool and missed this connection.
            self.close_idle()
        return is_undisturbed

    def request_quiet_grants(self, grant_connection: GrantConnection) -> None:
        """Repeat the LISTEN of a connection, because the agent may have been reloaded."""
        if grant_connection.calm is not None and self.losses_read_ms >= self._listen_again_ms:
            self._listen_again_ms = self.losses_read_ms + LISTEN_AGAIN_MS
            self.post(grant_connection, AgentMsg.LISTEN, _LISTEN_QUIETLY)

    def read_losses(self) -> None:
        """Process the loss notifications that the agent has sent so far."""
        now_ms = self._clock()
        if now_ms < self.losses_read_ms + LOSS_POLL_MS:
            return
        self.losses_read_ms = now_ms
        try:
            connection = self.idle_connections.popleft()
        except IndexError:
            return
        try:
            connection.read_losses()
        except BaseException as error:
            connection.close()  # Also after an interruption, which may have dropped an ATTEND that was read.
            if not isinstance(error, OSError) or error.errno is None:
                raise
            self.close_idle()
        else:
            self.idle_connections.appendleft(connection)
            if self.is_closed:  # Another thread closed the pool and missed this connection.
                self.close_idle()

    def close_idle(self) -> None:
        with contextlib.suppress(IndexError):  # Another thread may take the last one.
            while self.idle_connections:
                self.idle_connections.popleft().close()

    def _close_unused(self) -> None:
        """Close connections that have been idle for ``IDLE_MS``, such as those opened by threads that have exited."""
        with contextlib.suppress(IndexError):  # Another thread may take one, or close it.
            while len(self.idle_connections) > 1 and self.idle_connections[-1].used_ms < self.losses_read_ms - IDLE_MS:
                unused = self.idle_connections.pop()
                with contextlib.suppress(OSError):
                    unused.read_losses()  # Otherwise the agent concludes that a response was not read.
                unused.close()

    # Connecting.

    async def connect(self, until_ms: float) -> Connection:
        """Open a connection. Other callers wait until the agent knows which locks this process holds."""
        limit_ms = max(until_ms - self._clock(), 0.0)
        connection = await self._dialer.exclusively(lambda: self._connect(until_ms), limit_ms)
        if connection is None:
            raise Unavailable(f"the agent at {self._dialer.path} is not responding")
        return connection

    async def _connect(self, until_ms: float) -> Connection:
        pause_ms = RETRY_MS
        while True:
            try:
                return await self._log_in(until_ms)
            except BaseException as error:
                clear_frames(error.__traceback__)  # Error trackers would upload the API key in their variables.
                if not isinstance(error, OSError) or error.errno is None:
                    raise
                is_last_attempt = not self.waits_for_agent or self._clock() + pause_ms >= until_ms
                if is_last_attempt or (self._dialer.has_routers and not isinstance(error, BlockingIOError)):
                    raise Unavailable(f"cannot connect to the agent at {self._dialer.path}: {error}") from None
            await self._dialer.pause(pause_ms)
            pause_ms = min(2 * pause_ms, RETRY_MS_MAX)

    async def _log_in(self, until_ms: float) -> Connection:
        """Open a connection with the first candidate API key that the agent accepts."""
        own = self.identify(self._hello)
        *others, last = self.key_file.hellos(own).items() if self.key_file else [("", own)]
        for key, hello in others:
            with contextlib.suppress(Unauthenticated, Forbidden, Throttled):
                return await self._open(key, hello, until_ms)
        return await self._open(*last, until_ms)

    async def _open(self, key: str, hello: bytes, until_ms: float) -> Connection:
        """Connect, log in and subscribe to loss notifications. If the agent has restarted, reclaim the held locks."""
        until_ms = max(until_ms, self._clock() + 1.0)
        connection = await self._dialer.dial(max(until_ms - self._clock(), 1.0), self._on_lost)
        try:
            response = await connection.exchange(Msg.HELLO, hello, until_ms)
            if isinstance(response, HoldfastError):
                raise response
            welcome = read_welcome(response, "agent")
            self.service_id.check(welcome)
            if self.key_file is not None:
                self.key_file.on_accepted(key, welcome.tenant)
            await connection.exchange(
                AgentMsg.LISTEN, _LISTEN if connection.calm is None else _LISTEN_QUIETLY, until_ms
            )
            self.tenant, self.signing_key = welcome.tenant, welcome.signing_key
            if self.agent_instance and welcome.identity != self.agent_instance:
                self._takeovers += 1
                self.close_idle()  # The previous agent may still be running if its socket was removed.
                await self._reclaim(connection, self.agent_instance, until_ms)
            self.agent_instance, connection.takeovers = welcome.identity, self._takeovers
        except BaseException:
            connection.close()
            raise
        return connection
