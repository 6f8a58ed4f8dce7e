"""The way of clients for threads through the agent of their machine: whoever calls asks it, and waits for the answer.

There is no event loop, and no thread until somebody wants to be told of losses. The agent has the client's core, renews
what is held, and sees the end of this process.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import secrets
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakValueDictionary

from holdfast.address import Address
from holdfast.blocking import call_program
from holdfast.clock import boottime_ms, wall_ms
from holdfast.connector import RETRY_S, RETRY_S_MAX, log
from holdfast.core.call import Answer
from holdfast.core.client import LOOK_MS
from holdfast.core.clocks import Clocks
from holdfast.core.lock import HELD, LOST
from holdfast.core.runtime import REQUEST_MAX
from holdfast.errors import (
    BadMessage,
    ClientClosed,
    Forbidden,
    HoldfastError,
    NotHeld,
    OutcomeUnknown,
    Overloaded,
    Throttled,
    Unauthenticated,
    Unavailable,
)
from holdfast.info import LockInfo, lock_info
from holdfast.lock import Lock
from holdfast.process import ProcessClient, ThreadLink
from holdfast.protocol.agent import (
    CLAIMS_MAX,
    AgentMsg,
    Claim,
    Lost,
    decode_claimed,
    decode_lock_refusal,
    decode_lost,
    decode_seen,
)
from holdfast.protocol.frames import Kind, Options, Reason, encode
from holdfast.protocol.limits import PROTOCOL_VERSION
from holdfast.protocol.lockid import parse_lock_id
from holdfast.protocol.messages import Hello, Msg, Role, decode_welcome
from holdfast.protocol.names import check_name
from holdfast.protocol.stream import Splitter, open_socket, pack
from holdfast.reporting import reporter_of
from holdfast.threads import Teller, start_thread

from .hold import AgentHold, ConnectionLost, NotHeard
from .origin import PROCESS, this_process
from .refusals import error_of

if TYPE_CHECKING:
    from holdfast.core.lease import GroupClient
    from holdfast.otel import Telemetry

SILENCE_S: Final = 4.0
"""An agent that owes an answer and says nothing for so long is asked whether it lives, and has as long to say so."""
EARLY_MAX: Final = 1_000
"""Losses that are remembered though nothing is known of the lock: its grant may be read later, by another thread."""
HEARD_MS: Final = 1.0
"""For so long nobody looks again whether there is news."""
RETURN_MS: Final = 10_000.0
"""While there is no agent, and routers serve instead, it is looked for so often."""
IDLE_MS: Final = 10_000.0
"""A connection that was not used for so long is closed, as long as there is another."""
_RECEIVED_BYTES: Final = 65_536
_UNHEARD: Final = (OutcomeUnknown, Unavailable, Overloaded, Throttled)
"""What is said once more."""

T = TypeVar("T")


class AgentConnection:
    """One question at a time, by one thread. Errors of the connection are ``OSError`` with a number; what has none is
    raised by a signal handler, and may well be a ``TimeoutError``."""

    def __init__(self, path: str, hello: bytes, limit_s: float, on_lost: Callable[[Lost], None]) -> None:
        self._stream = open_socket(path, 0, limit_s)
        self._stream.setblocking(True)
        silence = struct.pack("@ll", int(SILENCE_S), int(SILENCE_S % 1 * 1e6))
        self._stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, silence)
        self._news = select.poll()
        self._news.register(self._stream, select.POLLIN)
        self._splitter = Splitter()
        self._on_lost = on_lost
        self._number = 0
        self.has_asked = False
        """Whether the latest question has left."""
        self.used_ms = 0.0
        """When it was last given back."""
        until_ms = boottime_ms() + limit_s * 1000
        try:
            welcome = self.ask(Msg.HELLO, hello, until_ms)
            if isinstance(welcome, HoldfastError):
                raise welcome
            self.welcome = decode_welcome(welcome)
            self.ask(AgentMsg.LISTEN, b"", until_ms)
        except BaseException:
            self.close()
            raise

    def ask(self, kind: int, body: bytes, until_ms: float, limit_ms: float = 0.0) -> bytes | HoldfastError:
        """The body of the answer, or what the agent refuses it with. ``limit_ms``: what was left until ``until_ms``."""
        self._number = self._number % REQUEST_MAX + 1
        self.has_asked = False
        self._send(pack(kind, 0, self._number, body), until_ms)
        self.has_asked = True
        answer, is_asked_to_live = None, False
        if limit_ms > SILENCE_S * 1000:
            # As nearly always, and with one system call less than below.
            try:
                answer = self._receive(self._number, 0)
            except BlockingIOError:
                is_asked_to_live = True
                self._send(pack(Msg.PING, 0, 0, b""), until_ms)
        while True:
            if answer is not None:
                return error_of(decode_lock_refusal(answer[1])) if answer[0] == Msg.REFUSED else answer[1]
            left_ms = until_ms - boottime_ms()
            if left_ms > 0 and self._news.poll(min(left_ms, SILENCE_S * 1000)):
                is_asked_to_live = False
                answer = self._receive(self._number)
            elif left_ms <= 0 or is_asked_to_live:
                raise TimeoutError(errno.ETIMEDOUT, "no answer in time")
            elif left_ms > SILENCE_S * 1000:
                is_asked_to_live = True
                self._send(pack(Msg.PING, 0, 0, b""), until_ms)

    def _send(self, data: bytes, until_ms: float) -> None:
        while True:
            try:
                data = data[self._stream.send(data, socket.MSG_DONTWAIT) :]
            except BlockingIOError:
                room = select.poll()
                room.register(self._stream, select.POLLOUT)
                if not room.poll(max(until_ms - boottime_ms(), 0.0)):
                    raise TimeoutError(errno.ETIMEDOUT, "the agent does not read") from None
            if not data:
                return

    def _receive(self, number: int, flags: int = socket.MSG_DONTWAIT) -> tuple[int, bytes] | None:
        """The answer to that request, if it is there now. ``flags`` 0: or if it is the next thing that comes, within
        ``SILENCE_S``."""
        data = self._stream.recv(_RECEIVED_BYTES, flags)
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "the agent closed the connection")
        answer = None
        for kind, _, request, body in self._splitter.feed(data):
            if kind == AgentMsg.LOST:
                self._on_lost(decode_lost(body or b""))
            elif request == number:
                answer = kind, body or b""
        return answer

    def hear(self) -> None:
        """Of losses that were told by now."""
        with contextlib.suppress(BlockingIOError):
            self._receive(0)

    def listen(self) -> None:
        """To losses, until the connection ends."""
        while True:
            self._news.poll()
            self._receive(0)

    def hang_up(self) -> None:
        """Whoever listens wakes up."""
        with contextlib.suppress(OSError):
            self._stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._stream.close()


class Answered:
    """What the core of an agent's client has settled before anybody awaits it."""

    __slots__ = ("_error", "_result")

    def __init__(self) -> None:
        self._error: BaseException | None = None
        self._result: Any = None

    def done(self) -> bool:
        return False

    def set_result(self, result: Any, /) -> None:
        self._result = result

    def set_exception(self, exception: BaseException, /) -> None:
        self._error = exception

    def __await__(self) -> Generator[None, None, Any]:
        yield from ()  # nothing is waited for here
        if self._error is not None:
            raise self._error
        return self._result


class AgentLink:
    """A :class:`ThreadLink`, and its own :class:`ThreadCore`: there is nothing behind it but the agent."""

    hold = AgentHold
    waiter = Answered
    ready = True
    keeps_alive = False
    """The agent sees the end of the program by itself."""

    def __init__(
        self, address: Address, api_key: str, timeout_s: float, service: ProcessClient, telemetry: Telemetry | bool
    ) -> None:
        """``service``: for all that is no lock."""
        self.core = self
        self._path = address.agent
        self._has_routers = bool(address.hosts)
        self._service = service
        self.timeout_ms = timeout_s * 1000
        hello = Hello(PROTOCOL_VERSION, Role.PROCESS, api_key, identity=secrets.token_hex(16), agent="holdfast-python")
        self._hello = encode(hello)
        self._process = this_process()
        self._free: list[AgentConnection] = []
        """Those that nobody uses now. The last is used next, so the first has been idle for longest."""
        self._connecting = threading.RLock()
        self._instance = ""
        """Of the agent that knows what we hold."""
        self.tenant, self.signing_key = 0, b""
        self.asked: set[AgentHold] = set()
        """What threads await."""
        self.held: dict[tuple[str, int], AgentHold] = {}
        """By name and token."""
        self.lost: WeakValueDictionary[tuple[str, int], AgentHold] = WeakValueDictionary()
        """Likewise, for a release by LockID."""
        self._early: dict[tuple[str, int], Lost] = {}
        self._ids = count(1)
        self._later = Teller("holdfast agent")
        self._unheard = Teller("holdfast agent")
        self._news = Teller("holdfast news")
        self._callbacks = Teller("holdfast callbacks")
        self._watching: threading.Thread | None = None
        self._watched: AgentConnection | None = None
        self._listeners: list[Callable[[bool], object]] = []
        self.closing = self._is_closed = False
        self._closed_by_ms = inf
        """Until then :meth:`close` may last."""
        self._heard_ms = 0.0
        """When all that was told by then had been read."""
        self._clocks = Clocks(boottime_ms, wall_ms)
        self._looked_ms = boottime_ms()
        self.jumped_ms = 0.0
        """When the machine was last found to have stood still, perhaps."""
        self.reporter = reporter_of(telemetry, self.clock, self.log)

    @property
    def closed(self) -> bool:
        """Also in a child that was forked without Python's knowledge."""
        return self._is_closed or self._process != PROCESS[0]

    @property
    def is_broken(self) -> bool:
        """Whether it is another process's, or routers shall serve because there is no agent."""
        if self._process != PROCESS[0]:
            return True
        if not self._has_routers or self._is_closed:
            return False
        self.hear()  # of the agent's end, too
        return not self._free and not self.is_there()

    def shielded(self, waiter: Answered) -> Answered:
        return waiter

    def current_task(self) -> None:
        """Threads have none."""

    def check_open(self) -> None:
        if self.closing or self.closed:
            raise ClientClosed("the client was closed, or belongs to the parent process")

    def check_acquire(self, name: str, options: Options | None) -> None:
        """The agent does."""

    def advance(self) -> None:
        self._look_at_clocks()

    # Calls.

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of ``work``, which waits for nothing but the agent."""
        try:
            work.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError("a call through the agent ends at once")

    def soon(self, callback: Callable[[], object]) -> None:
        """At once: whoever calls may wait for the agent."""
        callback()

    def after(self, delay_ms: float, callback: Callable[[], object]) -> None:
        """In another thread, for no call may ever come. One callback waits for the other; none has a long delay."""
        self._later.tell(partial(self._call_at, self.clock() + delay_ms, callback))

    def _call_at(self, due_ms: float, callback: Callable[[], object]) -> None:
        time.sleep(max(due_ms - self.clock(), 0.0) / 1000)
        callback()

    def surely(self, callback: Callable[[], object]) -> None:
        """Now; in another thread if this one is interrupted again."""
        try:
            callback()
        except BaseException:
            self._unheard.tell(callback)
            raise

    def tell(self, callback: Callable[[T], object], what: T) -> None:
        """It must not block; what the program passed goes by way of :meth:`call_back`."""
        self._news.tell(partial(callback, what))

    def call_back(self, callback: Callable[[T], object], what: T) -> None:
        self._callbacks.tell(partial(call_program, callback, what))

    def log(self, level: int, text: str, *what: object) -> None:
        self._news.tell(partial(log.log, level, text, *what))

    async def ask(
        self, kind: Kind, name: str, token: int = 0, options: Options | None = None, group: GroupClient | None = None
    ) -> Answer:
        """By way of a router."""
        service = self._service
        return service.run(service.link.ask(kind, name, token, options, group))

    # Life.

    async def open(self, *, lazy: bool) -> None:
        """Raises why there is no agent, or no service behind it, unless nobody waits for it."""
        if not lazy:
            self._free.append(self._connect(self.clock() + self.timeout_ms))

    def is_there(self) -> bool:
        """Whether the agent can be reached now."""
        try:
            open_socket(self._path, 0, 0.1).close()
        except OSError as error:
            if error.errno is None:
                raise
            return isinstance(error, BlockingIOError)  # many connect
        return True

    def is_connected(self) -> bool:
        self.hear()
        return bool(self._free) or self.is_there()

    def listen(self, callback: Callable[[bool], object]) -> None:
        """It hears of each change: whether there is an agent."""
        self._listeners.append(callback)
        self.watch()

    async def farewell(self) -> None:
        """Nothing is to be said: the agent sees the end of the program."""

    async def close(self) -> None:
        if self.closed:
            return
        self._closed_by_ms = self.clock() + (self.timeout_ms if self.is_connected() else 0.0)
        self.closing = True
        for hold in [*self.asked, *self.held.values()]:
            hold.give_up()
        self.end()

    def end(self) -> None:
        self.closing = self._is_closed = True
        if self._watched is not None:
            self._watched.hang_up()
        self.forked()

    def forked(self) -> None:
        """Also of a child: what it closes stays open in its parent."""
        self.closing = self._is_closed = True
        self._forget_connections()

    # Clocks.

    clock = staticmethod(boottime_ms)

    @property
    def has_jumped(self) -> bool:
        """Whether the machine may have stood still since the last look."""
        return self._clocks.has_jumped

    def _look_at_clocks(self) -> None:
        jump_ms, self._looked_ms = self._clocks.look(), boottime_ms()
        if jump_ms:
            self.jumped_ms = self._looked_ms

    # The agent.

    def new_id(self) -> int:
        """For an acquire."""
        return next(self._ids)

    def ask_agent(self, kind: int, body: bytes, limit_ms: float) -> bytes | HoldfastError:
        """The answer; or what the agent refuses it with, :class:`ConnectionLost`, or :class:`Unavailable` when there is
        no agent, or no service behind it. What is raised after it was asked has interrupted it: a signal handler may
        raise such errors, too."""
        if self.closing or self.closed:
            return ClientClosed("the client was closed, or belongs to the parent process")
        return self._ask_agent(kind, body, limit_ms)

    def take_back(
        self, kind: int, body: bytes, limit_ms: float, released: AgentHold | None = None
    ) -> HoldfastError | None:
        """A RELEASE or a CANCEL. What the agent does not hear in time it is told by another thread, for it would renew
        the lock as long as this process lives."""
        if self._process != PROCESS[0]:
            return ClientClosed("the client belongs to the parent process")
        if self._closed_by_ms != inf:
            limit_ms = min(limit_ms, self._closed_by_ms - self.clock())
        answer = self._ask_agent(kind, body, limit_ms, released)
        if isinstance(answer, NotHeard):  # the next agent may be there already
            answer = self._ask_agent(kind, body, limit_ms, released)
        if isinstance(answer, _UNHEARD):
            self.tell_agent(kind, body)
        return answer if isinstance(answer, HoldfastError) else None

    def tell_agent(self, kind: int, body: bytes) -> None:
        """In another thread, until it has heard it."""
        self._unheard.tell(partial(self._insist, kind, body))

    def _insist(self, kind: int, body: bytes) -> None:
        """Unless the agent has ended: then nobody renews the lock."""
        while self.is_there() and isinstance(self._ask_agent(kind, body, self.timeout_ms), _UNHEARD):
            time.sleep(RETRY_S_MAX)

    def _ask_agent(
        self, kind: int, body: bytes, limit_ms: float, released: AgentHold | None = None
    ) -> bytes | HoldfastError:
        now_ms = self.clock()
        until_ms = now_ms + limit_ms
        if now_ms > self._looked_ms + LOOK_MS or self._clocks.has_jumped:
            self._look_at_clocks()
        try:
            connection = self._free.pop()
        except IndexError:
            try:
                connection = self._connect(until_ms)
            except HoldfastError as error:
                return error
        if released is not None:
            released.is_released = True  # only now: until here an agent that is new was told that we have it
        try:
            answer = connection.ask(kind, body, until_ms, limit_ms)
        except OSError as error:
            connection.close()
            if error.errno is None:
                raise
            if isinstance(error, TimeoutError) and self.clock() >= until_ms:
                return OutcomeUnknown(f"the agent at {self._path} did not answer in time")
            self._forget_connections()
            if not connection.has_asked and released is not None:
                released.is_released = False
            lost = ConnectionLost if connection.has_asked else NotHeard
            return lost(f"the agent at {self._path} is gone: {error}")
        except BaseException:
            connection.close()  # the answer may still come
            raise
        self._heard_ms = connection.used_ms = self.clock()
        self._free.append(connection)
        if self._is_closed:  # looked at last: it may have been closed just now
            self._forget_connections()
        elif len(self._free) > 1:
            self._close_idle()
        return answer

    def _close_idle(self) -> None:
        """Those of threads that are gone."""
        with contextlib.suppress(IndexError):  # another thread may take one, or close it
            while len(self._free) > 1 and self._free[0].used_ms < self._heard_ms - IDLE_MS:
                idle = self._free.pop(0)
                with contextlib.suppress(OSError):
                    idle.hear()  # or the agent takes it for a connection on which an answer was not read
                idle.close()

    def _forget_connections(self) -> None:
        """One has ended, and most likely all have."""
        with contextlib.suppress(IndexError):  # another thread may take the last one
            while self._free:
                self._free.pop().close()

    def _connect(self, until_ms: float) -> AgentConnection:
        """One thread at a time: the others wait until the agent knows what we hold."""
        try:
            if not self._connecting.acquire(timeout=max(until_ms - self.clock(), 0.0) / 1000):
                raise Unavailable(f"the agent at {self._path} does not answer")
            return self._connect_alone(until_ms)
        finally:
            # Not asked before: an interruption between the two would leave it locked for ever.
            try:
                self._connecting.release()
            except RuntimeError:
                pass  # it was not acquired

    def _connect_alone(self, until_ms: float) -> AgentConnection:
        """Tries until then, for an agent that is being started."""
        pause_s = RETRY_S
        while True:
            try:
                connection = AgentConnection(
                    self._path, self._hello, max(until_ms - self.clock(), 1.0) / 1000, self._note_loss
                )
                break
            except OSError as error:
                if error.errno is None:
                    raise
                is_full = isinstance(error, BlockingIOError)  # it is there, and many connect
                is_over = self.closing or self.clock() + pause_s * 1000 >= until_ms
                if is_over or (self._has_routers and not is_full):
                    raise Unavailable(f"no agent answers at {self._path}: {error}") from None
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_S_MAX)
        try:
            self._greeted(connection, until_ms)
        except BaseException:
            connection.close()
            raise
        return connection

    def _greeted(self, connection: AgentConnection, until_ms: float) -> None:
        welcome = connection.welcome
        self.tenant, self.signing_key = welcome.tenant, welcome.signing_key
        if welcome.identity == self._instance or not self._instance:
            self._instance = welcome.identity
            return
        holds = [hold for hold in list(self.held.values()) if hold.until_ms_told > self.clock()]
        for at in range(0, len(holds), CLAIMS_MAX):
            claimed = holds[at : at + CLAIMS_MAX]
            asked_ms = self.clock()
            claim = Claim(self._instance, [hold.claim() for hold in claimed])
            try:
                answer = connection.ask(AgentMsg.CLAIM, encode(claim), until_ms)
            except OSError as error:
                if error.errno is None:
                    raise
                raise ConnectionLost(f"the agent at {self._path} has ended: {error}") from None
            if isinstance(answer, HoldfastError):
                raise answer
            for hold, told in zip(claimed, decode_claimed(answer), strict=True):
                if told.remaining_ms:
                    hold.believe(asked_ms, told.remaining_ms)
                else:
                    hold.lose(Reason(told.reason), told.text)
        self._instance = welcome.identity

    # Losses.

    def note_grant(self, hold: AgentHold) -> None:
        """It was granted just now."""
        self.held[hold.name, hold.token] = hold
        lost = self._early.pop((hold.name, hold.token), None)
        if lost is not None:
            hold.lose(Reason(lost.reason), lost.text)

    def _note_loss(self, lost: Lost) -> None:
        hold = self.held.get((lost.name, lost.token))
        if hold is not None:
            hold.lose(Reason(lost.reason), lost.text)
            return
        # Every connection is told; and the grant may not have been read.
        self._early[lost.name, lost.token] = lost
        if len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    def hear(self) -> None:
        """Of losses that were told by now."""
        if boottime_ms() < self._heard_ms + HEARD_MS:
            return
        self._heard_ms = boottime_ms()
        try:
            connection = self._free.pop()
        except IndexError:
            return
        try:
            connection.hear()
        except OSError as error:
            connection.close()
            if error.errno is None:
                raise
            self._forget_connections()
        else:
            self._free.append(connection)
            if self._is_closed:  # by another thread, which did not see this connection
                self._forget_connections()

    def watch(self) -> None:
        """From now on losses are told when they happen, and not only to who asks."""
        if self._watching is None or not self._watching.is_alive():
            self._watching = start_thread("holdfast agent", self._watch)

    def _watch(self) -> None:
        while not self.closed:
            try:
                self._watched = self._connect(self.clock() + self.timeout_ms)
            except (Unauthenticated, Forbidden) as error:
                # Once: after some wrong keys the agent keeps other programs of this user waiting, too.
                self.log(logging.ERROR, "the agent refuses this client: %s", error)
                return
            except HoldfastError as error:
                if not self.closed:
                    self.log(logging.WARNING, "cannot listen for lost locks: %s", error)
                    time.sleep(RETRY_S_MAX)
                continue
            self._tell_listeners(connected=True)
            with contextlib.suppress(OSError):
                if not self.closing:  # looked at last: who closes the client may not have seen this connection
                    self._watched.listen()
            self._watched.close()
            self._tell_listeners(connected=False)

    def _tell_listeners(self, *, connected: bool) -> None:
        for callback in self._listeners:
            self.call_back(callback, connected)


async def _result_of(waiter: Answered) -> None:
    await waiter


class AgentProcess(ProcessClient):
    """Locks through the agent; through a router while there is no agent, if the address names one."""

    def __init__(
        self, address: Address, api_key: str, timeout_s: float, service: ProcessClient, telemetry: Telemetry | bool
    ) -> None:
        self._service = service
        self._agent: AgentLink | None = None
        self._return_ms = inf
        """When to look for an agent again."""

        def make() -> ThreadLink:
            link = self._agent
            if link is None or link.closed:
                link = self._agent = AgentLink(address, api_key, timeout_s, service, telemetry)
            if address.hosts and not link.is_there():
                self._return_ms = boottime_ms() + RETURN_MS
                return service.link
            self._return_ms = inf
            return link

        super().__init__(make)

    def close(self) -> None:
        self._return_ms = inf
        super().close()
        if self._agent is not None:
            self._agent.run(self._agent.close())

    def look_after(self, link: ThreadLink, lock: Lock, taker: threading.Thread | None) -> None:
        if not sys.is_finalizing():  # else the agent sees the end
            link.core.after(0.0, partial(self._look_after, link, lock, taker))

    def get_cached(self, name: str) -> LockInfo:
        """From the machine's cache. This process's own serves when the agent ends, or is too old to know GET."""
        check_name(name)
        link = self.link
        if isinstance(link, AgentLink):
            answer = link.ask_agent(AgentMsg.GET, encode(name), link.timeout_ms)
            if not isinstance(answer, HoldfastError):
                return lock_info(decode_seen(answer))
            if not isinstance(answer, BadMessage | ClientClosed | ConnectionLost) and not link.is_broken:
                # A read changes nothing, whatever has become of it.
                raise Unavailable(str(answer)) if isinstance(answer, OutcomeUnknown) else answer
        return self._service.get_cached(name)

    def release(self, lock_id: str) -> bool:
        link = self._agent
        if link is None or link.closed:
            return False
        found = parse_lock_id(lock_id, link.tenant, link.signing_key)
        key = (found.name, found.token)
        hold = link.held.get(key) or link.lost.get(key)
        if hold is None:
            return False
        if hold.state is HELD:
            waiter = link.waiter()
            hold.release_by_token(waiter)
            link.run(_result_of(waiter))
            return True
        service = self._service
        if hold.state is LOST and service.run(service.client.check(lock_id)):
            # It is being taken away, and the next holder waits for this.
            hold.release(None)
            # The agent gives a lost lock back without waiting for the service. This waits, unless it is free already.
            with contextlib.suppress(NotHeld):
                service.run(service.client.release(lock_id))
            return True
        return False

    @property
    def link(self) -> ThreadLink:
        agent = self._agent
        if agent is not None and agent is self._link and not agent.is_broken:  # as nearly always
            return agent
        if boottime_ms() >= self._return_ms:
            self._link = None  # what is held through it stays there
        return super().link
