"""A lock as a process sees it whose agent holds it."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakValueDictionary

from msgspec.structs import astuple

from holdfast.core.lock import ASKED, HELD, IDLE, LOST, RELEASING, Listener, SessionOfLocks, State
from holdfast.core.runtime import Waiter, fail
from holdfast.core.trace import TraceContext
from holdfast.errors import ClientClosed, HoldfastError, LockLost, LockTimeout, NotHeld, OutcomeUnknown, Unavailable
from holdfast.protocol.agent import Acquire, AgentMsg, ClaimedHold, Look, Release, decode_held
from holdfast.protocol.frames import Options, Reason, encode
from holdfast.protocol.limits import WAIT_MS_MAX

if TYPE_CHECKING:
    from holdfast.otel import Reporter

LOOK_AFTER: Final = 2 / 3
"""Of the time for which a lock may be relied on: from then on the agent is asked for how long it may be now."""
LOOK_LIMIT_MS: Final = 250.0
"""Whoever looks at a clock does not want to wait."""
LOOK_AGAIN_MS: Final = 1_000.0
"""After a look that was not answered."""


class ConnectionLost(OutcomeUnknown):
    """The agent has ended, closed the connection, or fallen silent, and there is time left to ask again."""


class NotHeard(ConnectionLost):
    """It had ended before it was asked."""


class LinkOfHolds(Protocol):
    """The process's link to its agent, as holds use it."""

    asked: set[AgentHold]
    held: dict[tuple[str, int], AgentHold]
    lost: WeakValueDictionary[tuple[str, int], AgentHold]
    closing: bool
    timeout_ms: float
    jumped_ms: float
    reporter: Reporter | None

    @property
    def closed(self) -> bool: ...
    @property
    def has_jumped(self) -> bool: ...
    def clock(self) -> float: ...
    def new_id(self) -> int: ...
    def hear(self) -> None: ...
    def note_grant(self, hold: AgentHold) -> None: ...
    def ask_agent(self, kind: int, body: bytes, limit_ms: float) -> bytes | HoldfastError: ...
    def tell_agent(self, kind: int, body: bytes) -> None: ...
    def take_back(
        self, kind: int, body: bytes, limit_ms: float, released: AgentHold | None = None
    ) -> HoldfastError | None: ...


class AgentHold:
    """To its lock it is what :class:`holdfast.core.lock.Hold` is without an agent. What it asks is answered when the
    call returns."""

    __slots__ = (
        "__weakref__", "_asked_ms", "_id", "_is_being_lost", "_listener", "_look_ms", "_max_hold_ms", "_waiter", "core",
        "is_released", "name", "options", "reason", "renews", "session", "state", "text", "token", "trace", "ttl_ms",
        "until_ms_told", "wait_ms",
    )  # fmt: skip

    def __init__(
        self,
        core: LinkOfHolds,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        session: SessionOfLocks | None,
        renews: bool,
    ) -> None:
        self.core = core
        self.name = name
        self.ttl_ms = ttl_ms
        self.wait_ms = wait_ms
        self.options = options
        self.session = session
        self.renews = renews
        self.state: State = IDLE
        self.token = 0
        self.reason = Reason.NONE
        self.text = ""
        self.trace: TraceContext | None = None
        self.until_ms_told = 0.0
        """Until when it may be relied on, as the agent said last."""
        self._listener: Listener | None = None
        self._max_hold_ms = 0
        self._id = 0
        self._is_being_lost = False
        self.is_released = False
        """Whether the agent may have heard that it is let go of, and have granted it to another process since."""
        self._asked_ms = 0.0
        """Before the agent was asked for that."""
        self._look_ms = 0.0
        self._waiter: Waiter | None = None

    # Asking.

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        self._listener = listener
        if self.reason:
            self.core.lost.pop((self.name, self.token), None)
        self.reason, self.text, self.token = Reason.NONE, "", 0
        self.is_released = False
        self.state = ASKED
        self.core.asked.add(self)
        error = self._ask()
        self.core.asked.discard(self)
        if error is None:
            waiter.set_result(None)
        else:
            self.state = IDLE
            self._listener = None
            fail(waiter, error)

    def _ask(self) -> HoldfastError | None:
        """Again when the agent ended meanwhile. Returns why it is not held."""
        core = self.core
        until_ms = core.clock() + self.wait_ms if self.wait_ms < WAIT_MS_MAX else inf
        left_ms = self.wait_ms
        is_left_behind = False  # by an agent that was killed: its request waits on until its lease ends
        while True:
            self._id = core.new_id()
            asked = Acquire(
                self._id, self.name, self.ttl_ms, left_ms, self._max_hold_ms, self.options, self.renews
            )  # fmt: skip
            asked_ms = core.clock()
            body = encode(asked) if self.trace is None else self._traced(asked, self.trace)
            answer = core.ask_agent(AgentMsg.ACQUIRE, body, left_ms + core.timeout_ms)
            if not isinstance(answer, HoldfastError):
                held = decode_held(answer)
                self.token = held.token
                self.believe(asked_ms, held.remaining_ms)
                self.state = HELD
                core.note_grant(self)
                return None
            if core.closing:
                return ClientClosed("the client is closed")
            if not isinstance(answer, OutcomeUnknown):
                break
            self._cancel()
            is_left_behind |= type(answer) is ConnectionLost
            is_over = not self.wait_ms and core.clock() >= until_ms + core.timeout_ms
            if is_over or not isinstance(answer, ConnectionLost):
                answer = Unavailable(f"lock {self.name!r} could not be acquired; the request is cancelled: {answer}")
                break
            if until_ms != inf:
                left_ms = max(int(until_ms - core.clock()), 0)
                if self.wait_ms and not left_ms:
                    answer = LockTimeout(self.name, self.wait_ms / 1000)
                    break
            if core.reporter is not None:
                core.reporter.retried("unanswered", 1)
        if is_left_behind:
            answer.definite = False
        return answer

    def _traced(self, request: Acquire | Release | Look, trace: TraceContext) -> bytes:
        """With the context as a trailing field, which older agents skip."""
        return encode((*astuple(request), trace.sent(0, self.core.clock())))

    def _cancel(self) -> None:
        """Whatever has become of it comes to nothing."""
        self.core.take_back(AgentMsg.CANCEL, encode(self._id), LOOK_LIMIT_MS)

    def limit_silence(self, max_hold_ms: int) -> None:
        """How long the agent renews it without a sign of life from this process."""
        self._max_hold_ms = max_hold_ms

    def listen(self, listener: Listener) -> None:
        self._listener = listener

    def give_up(self) -> None:
        """The caller does not want it any more."""
        if self.state is ASKED:
            self._cancel()
            self.core.asked.discard(self)
            self.state = IDLE
        elif self.state is HELD or self.state is RELEASING:
            self.state, self._listener = RELEASING, None
            self._let_go()
        else:
            self._let_loss_go()

    # Holding.

    def believe(self, asked_ms: float, remaining_ms: int) -> None:
        """The agent answered so to what was asked then."""
        self._asked_ms = asked_ms
        self.until_ms_told = asked_ms + remaining_ms
        self._look_ms = asked_ms + remaining_ms * LOOK_AFTER

    @property
    def in_doubt(self) -> bool:
        """Whether the machine may have stood still since the agent was asked, and the clock with it."""
        return self.core.has_jumped or self._asked_ms < self.core.jumped_ms

    @property
    def until_ms(self) -> float:
        """Until when the lock is held for certain, on this process's clock; 0 when it is not."""
        core = self.core
        if self.state is not HELD or core.closed:
            return 0.0
        core.hear()
        if core.clock() >= self._look_ms or self.in_doubt:
            self._look()
        return self.until_ms_told if self.state is HELD else 0.0

    def _look(
        self, *, renew: bool = False, limit_ms: float = LOOK_LIMIT_MS, trace: TraceContext | None = None
    ) -> HoldfastError | None:
        """Ask the agent how long it may be relied on. Returns why that is not known."""
        core = self.core
        asked_ms = core.clock()
        look = Look(self.name, self.token, renew, self.ttl_ms if renew else 0)
        answer = core.ask_agent(AgentMsg.LOOK, encode(look) if trace is None else self._traced(look, trace), limit_ms)
        if not isinstance(answer, HoldfastError):
            self.believe(asked_ms, decode_held(answer).remaining_ms)
            return None
        if isinstance(answer, LockLost):
            self.lose(answer.reason, answer.text)
        elif isinstance(answer, NotHeld):
            self.lose(Reason.EXPIRED, "the agent does not know it")
        else:
            self._look_ms = core.clock() + LOOK_AGAIN_MS
        return answer

    def check_clock(self) -> None:
        if self.state is HELD and self.until_ms <= self.core.clock():
            self.lose(Reason.EXPIRED, "it could not be renewed in time")

    def lose(self, reason: Reason, text: str = "") -> None:
        if self.state is not HELD:
            return
        self.state = LOST
        self.reason, self.text = reason, text
        self.core.held.pop((self.name, self.token), None)
        self.core.lost[self.name, self.token] = self
        listener, self._listener = self._listener, None
        if listener is not None:
            self._is_being_lost = True
            listener.hold_lost(reason, text)
            self._is_being_lost = False

    def claim(self) -> ClaimedHold:
        """For an agent that does not know it."""
        options = self.options or Options()
        return ClaimedHold(
            self.name, self.token, self.ttl_ms, self._max_hold_ms, options.lock_delay_ms, self.renews, options.metadata,
            self.is_released,
        )  # fmt: skip

    @property
    def lease(self) -> AgentHold | None:
        """What is renewed: the agent has the lease itself."""
        return self if self.state is HELD else None

    def renew(self, waiter: Waiter, trace: TraceContext | None = None) -> None:
        error = self._look(renew=True, limit_ms=self.core.timeout_ms, trace=trace)
        if error is None:
            waiter.set_result(None)
        else:
            fail(waiter, error)

    # Letting go.

    @property
    def releasing(self) -> Waiter | None:
        """What ends with the release that is under way."""
        return self._waiter if self.state is RELEASING else None

    def release_by_token(self, waiter: Waiter) -> None:
        """As :meth:`release`, asked for behind the back of whoever holds it: it is told."""
        self.release(waiter, tell=self._listener)

    def release(self, waiter: Waiter | None, tell: Listener | None = None) -> None:
        """``waiter`` None: it is lost, and whoever took it need not wait for the last deadline."""
        if waiter is None:
            self._let_loss_go()
            return
        self.state, self._waiter = RELEASING, waiter
        self._listener = None
        if tell is not None:
            tell.hold_lost(Reason.RELEASED, "")
        error = self._let_go()
        if error is not None:
            fail(waiter, error)
        else:
            waiter.set_result(None)

    def _let_loss_go(self) -> None:
        if self.state is not LOST:
            return  # another thread was faster
        if not self._is_being_lost:
            self.state = RELEASING
            self._let_go()
            return
        # A call was told so, perhaps of many locks, while it waits for its answer: it does not wait for this, too.
        token, self.state = self.token, IDLE
        self.core.tell_agent(AgentMsg.RELEASE, encode(Release(self.name, token)))

    def _let_go(self) -> HoldfastError | None:
        core = self.core
        release = Release(self.name, self.token)
        body = encode(release) if self.trace is None else self._traced(release, self.trace)
        error = core.take_back(AgentMsg.RELEASE, body, core.timeout_ms, self)
        # Not before: an agent that is new has to know that we have it.
        core.held.pop((self.name, self.token), None)
        self.state = IDLE
        return error
