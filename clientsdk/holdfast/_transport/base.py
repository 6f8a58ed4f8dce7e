"""How a client finds a router that answers, and what it says there first. Tasks and threads share it."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from math import inf
from random import Random, SystemRandom
from typing import TYPE_CHECKING, Any, Final, TypeVar

from holdfast._transport import confinement
from holdfast._transport.exit_handlers import notice_end
from holdfast._transport.url import Address
from holdfast.core.call import Answer, Call
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient
from holdfast.core.lock import Hold
from holdfast.core.runtime import Waiter, fail, settle
from holdfast.errors import (
    ClientClosed,
    Forbidden,
    HoldfastError,
    Throttled,
    Unauthenticated,
    Unavailable,
    VersionMismatch,
)
from holdfast.protocol.frames import Kind, Options, encode
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.messages import Hello, Msg, Role, Welcome, decode_refusal, decode_welcome
from holdfast.protocol.tls import CA_VARIABLE, client_context

if TYPE_CHECKING:
    from holdfast._transport.origins import Origin
    from holdfast.otel import Reporter

DIAL_S: Final = 2.0
"""Longest try of one router before the next has its turn."""
RETRY_S: Final = 0.02
RETRY_S_MAX: Final = 1.0
RETRY_REFUSED_S: Final = 10.0
"""Pause when a key is wrong: it may be right again one day, and to show it often would keep others of the same address
from being heard."""
FAREWELL_S: Final = 1.0
"""How long closing waits for the service to take back what is held."""
FAREWELL_LOOK_S: Final = 0.001

T = TypeVar("T")

log = logging.getLogger("holdfast")


class Connector:
    """Everything but how bytes travel and how callers wait: that is :class:`holdfast._transport.aio.Link` for asyncio,
    and
    :class:`holdfast._transport.blocking.BlockingLink` for threads."""

    def __init__(
        self,
        address: Address,
        api_key: str,
        timeout_s: float,
        tls: ssl.SSLContext | None,
        clock_ms: Callable[[], float],
        wall: Callable[[], float],
        rng: Random | None,
    ) -> None:
        notice_end()
        self._tls = (tls or client_context()) if address.tls else None
        self._check_confinement = partial(confinement.check, address, api_key)
        self._timeout_s = timeout_s
        self._clock_ms = clock_ms
        self.wall_ms = wall
        """Unix time. Read it here and not from the system: the test kit turns it."""
        self.rng = rng or SystemRandom()
        """Jitter, but session ids too: nobody may guess another's."""
        self._hosts = address.ways
        """The next to try comes first. A port of 0 says that it is the path of the agent's socket."""
        self.rng.shuffle(self._hosts)
        self._hosts.sort(key=lambda way: way[1] != 0)
        self._hello = encode(Hello(PROTOCOL_VERSION, Role.CLIENT, key=api_key, agent="holdfast-python"))
        # Here and below ``core`` and what it calls are used by one task or thread at a time.
        self.core = ClientCore(self, clock_ms, timeout_s * 1000, self.rng, wall)
        # Should the caller's time be up with that of the first try.
        self.core.trouble = "{}:{}: {}".format(*self._hosts[0], self._why(TimeoutError()))
        self._refusal: HoldfastError | None = None
        """Why the key is not taken."""
        self._listeners: list[Callable[[bool], object]] = []

    reporter: Reporter | None = None
    """Set while the application has telemetry."""

    says_farewell = True
    """Whether the end of a program that did not close it gives back what it keeps alive."""

    owner: Callable[[], object] = staticmethod(lambda: None)
    """Returns the asyncio client. The objects that it hands out keep the result, so that it is not collected."""

    origin: Origin | None = None
    """The call of ``connect`` that made this asyncio client."""

    successor: Callable[[], Connector] | None = None
    """Returns the asyncio client's current link. It is set when the test kit restarts the client."""

    def latest(self) -> Connector:
        """Return this link, or the one that has replaced it."""
        return self if self.successor is None else self.successor()

    # What the two do in their own way.

    loop: asyncio.AbstractEventLoop
    """Of asyncio's clients alone."""

    hold: type[Hold] = Hold
    """What is behind a lock."""

    def current_task(self) -> asyncio.Task[Any] | None:
        """Who calls, with asyncio. Raises ``RuntimeError`` in an event loop that is not the client's."""
        return None

    def start(self) -> None:
        """Begin to connect, unless that has begun."""
        raise NotImplementedError

    async def close(self) -> None:
        """Give back what is held, as far as the service can be told quickly, and disconnect."""
        raise NotImplementedError

    def advance(self) -> None:
        """Look at the clocks, and at whether there is a connection."""
        raise NotImplementedError

    waiter: Callable[[], Any]
    """Makes one for the core to settle and the caller to await."""

    def shielded(self, waiter: Any) -> Awaitable[None]:
        """To await what others await, too: whoever is cancelled does not cancel it for them."""
        raise NotImplementedError

    async def within(self, seconds: float, work: Coroutine[Any, Any, None]) -> None:
        """Cancel it when it takes longer."""
        raise NotImplementedError

    def soon(self, callback: Callable[[], object]) -> None:
        """Call it where the core is used; from any thread, also by ``__del__``."""
        raise NotImplementedError

    def tell(self, callback: Callable[[T], object], what: T) -> None:
        """Call what the program passed, soon. A coroutine that it returns is run."""
        raise NotImplementedError

    def log(self, level: int, text: str, *what: object) -> None:
        log.log(level, text, *what)

    # Driver of the core. Before there is a connection, nothing is sent.

    send: Callable[[int, int, int, bytes], None]
    flush_soon: Callable[[], None]

    def wake(self, due_ms: float) -> None:
        raise NotImplementedError

    def drop(self, why: str) -> None:
        raise NotImplementedError

    async def _lookup(self, host: str, port: int, limit_s: float) -> list[str]:
        """The host's addresses. Raises ``OSError`` or ``TimeoutError``."""
        raise NotImplementedError

    async def _greet(self, address: str, port: int, host: str, limit_s: float) -> None:
        """Connect, say HELLO, and get WELCOME. Raises why not."""
        raise NotImplementedError

    async def _rest(self, seconds: float) -> None:
        raise NotImplementedError

    # Waiting.

    async def pause(self, seconds: float) -> None:
        waiter = self.waiter()
        self.core.after(seconds * 1000, partial(settle, waiter))
        await waiter

    async def ready(self, limit_s: float = inf) -> None:
        """Until there is a router to ask. Raises :class:`Unavailable` when none answers in time, and what a router
        refuses the key for."""
        self.start()
        if self.core.ready:
            return
        self.core.check_open()
        if self._refusal is not None:
            raise self._refusal
        waiter = self.waiter()
        self.core.awaiting[waiter] = None
        limit_s = min(limit_s, self._timeout_s)
        self.core.after(limit_s * 1000, partial(self._too_late, waiter, limit_s))
        try:
            await waiter
        finally:
            self.core.awaiting.pop(waiter, None)

    def _too_late(self, waiter: Waiter, limit_s: float) -> None:
        if self.core.closing:
            fail(waiter, ClientClosed("the client was closed"))
        else:
            fail(waiter, Unavailable(f"no router answered within {limit_s:g} s: {self.core.trouble}"))

    async def ask(
        self, kind: Kind, name: str, token: int = 0, options: Options | None = None, group: GroupClient | None = None
    ) -> Answer:
        """One operation or read. Raises :class:`Forbidden` before anything is sent, and as :meth:`ready`."""
        if not self.core.ready:
            await self.ready()
        self.core.check_open()
        self.core.check_permission(kind, name, options)
        waiter = awaited = self.waiter()
        if self.reporter is None:
            Call(self.core, waiter, int(kind), name, token, options, group)
        else:
            call = partial(Call, self.core, waiter, int(kind), name, token, options, group)
            awaited = self.reporter.call(kind.name.lower(), name, waiter, lambda trace: call(trace=trace))
        try:
            answer: Answer = await awaited
        finally:
            settle(waiter)  # if the caller has gone, the call is not sent again
        return answer

    async def farewell(self) -> None:
        """Release or hand over all locks at the end of the program, within ``FAREWELL_S``."""
        self.core.release_renewed()
        await self._until_quiet()

    async def _until_quiet(self) -> None:
        """Until the service has answered all that it was told, at most ``FAREWELL_S``."""
        self.core.flush_soon()
        until_ms = self._clock_ms() + min(FAREWELL_S, self._timeout_s) * 1000
        while self.core.connected and self.core.busy and self._clock_ms() < until_ms:
            await self.pause(FAREWELL_LOOK_S)

    # Connecting.

    async def _connect(self) -> None:
        """Try every router in turn, with pauses that grow while none answers, until one greets us."""
        failures = 0
        while True:
            host, port = self._hosts[0]
            self._hosts.append(self._hosts.pop(0))
            pause_s = 0.0
            try:
                await self._dial(host, port)
                return
            except (Unauthenticated, Forbidden, VersionMismatch) as error:
                self._refused_for_good(error)
                pause_s = RETRY_REFUSED_S
            except (OSError, TimeoutError, HoldfastError, UnicodeError) as error:
                if isinstance(error, Throttled):
                    pause_s = min(error.retry_after_ms / 1000, RETRY_REFUSED_S)
                self.core.trouble = f"{host}:{port}: {self._why(error)}"
            failures += 1
            growing_s = min(RETRY_S * 2 ** min(failures, 10), RETRY_S_MAX)
            await self._rest(pause_s + growing_s * self.rng.random())

    async def _dial(self, host: str, port: int) -> None:
        """Connect to any of the host's addresses and be greeted there."""
        self._check_confinement()
        limit_s = min(DIAL_S, self._timeout_s)
        addresses = await self._lookup(host, port, limit_s)
        for left, address in zip(range(len(addresses) - 1, -1, -1), addresses, strict=True):
            try:
                await self._greet(address, port, host, limit_s)
                return
            except (OSError, TimeoutError, Unavailable):
                if not left:
                    raise

    def _refused_for_good(self, error: HoldfastError) -> None:
        self.core.trouble = str(error)
        self._refusal = error
        self.log(logging.ERROR, "the service refuses this client: %s", error)
        for waiter in self.core.awaiting:
            fail(waiter, error)

    def _welcome_in(self, kind: int, body: bytes) -> Welcome | None:
        """What a router says first. Raises what it refuses us with."""
        if kind == Msg.REFUSED:
            raise decode_refusal(body).error()
        return decode_welcome(body) if kind == Msg.WELCOME else None

    def _connected(self, welcome: Welcome, peer: str) -> None:
        self.core.start(welcome.tenant, welcome.signing_key, welcome.role, welcome.prefix)
        self._refusal = None
        self.log(logging.INFO, "connected to %s", peer)
        self._tell_listeners(connected=True)

    def _not_greeted(self, why: str) -> Unavailable:
        """The connection ended before the router said anything."""
        if self._tls is None:
            # So does a router with TLS, which cannot read what a client without it says, nor say so.
            why += " before it said anything (if it is run with TLS, the URL begins with holdfasts://)"
        return Unavailable(why)

    def _disconnected(self, peer: str, why: str) -> None:
        if self.core.connected:
            self.core.stop(f"{peer}: {why}")
            self.log(logging.WARNING, "lost the connection to %s: %s", peer, why)
            self._tell_listeners(connected=False)

    def listen(self, callback: Callable[[bool], object]) -> None:
        """It hears of each change: whether there is a connection."""
        self._listeners.append(callback)

    def _tell_listeners(self, *, connected: bool) -> None:
        for callback in self._listeners:
            self.tell(callback, connected)

    def _why(self, error: Exception) -> str:
        """Why there is no connection, in words that name TLS where that is the cause."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return (
                f"TLS: the router's certificate cannot be verified: {error.verify_message} "
                f"(name the file of its authority in {CA_VARIABLE}, or pass tls=, an SSLContext that trusts it)"
            )
        tls = self._tls is not None
        # One that does not speak TLS may also just hang up, even before what it says about it is read.
        hung_up = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
        if isinstance(error, ssl.SSLError) or (tls and hung_up):
            reason = getattr(error, "reason", None) or getattr(error, "strerror", None)
            what = reason or "the router closed the connection"
            return f"TLS: {what} (if the router is run without TLS, the URL begins with holdfast://)"
        return str(error) or f"no WELCOME in time{', with TLS' if tls else ''}"
