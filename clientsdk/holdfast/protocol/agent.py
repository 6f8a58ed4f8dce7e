"""Messages between a process and the agent of its machine (``docs/internals/agent-protocol.md``).

The stream is that of :mod:`holdfast.protocol.stream`, on a Unix socket. HELLO, WELCOME, REFUSED, PING and PONG are
those of :mod:`holdfast.protocol.messages`; the others have kinds of their own from 32 on.
"""

from __future__ import annotations

import enum
from typing import Any, Final

import msgspec

from holdfast.protocol.frames import LockView, Options, decoder
from holdfast.protocol.messages import Refusal

Struct = msgspec.Struct

CLAIMS_MAX: Final = 1_000
"""Holds that one CLAIM names; who has more sends several."""
MAX_HOLD_MS_DEFAULT: Final = 24 * 3600 * 1000
"""How long the agent renews a lock after the last sign of life that its process gave for it."""
MAX_HOLD_MS_MAX: Final = 365 * 24 * 3600 * 1000
IDLE_LOCKS: Final = 1_000
"""Kept for each API key, if the agent was told nothing else."""


class AgentMsg(enum.IntEnum):
    """Kinds of messages: direction and body."""

    ACQUIRE = 32
    """Process to agent: :class:`Acquire`. Answered with HELD, or with REFUSED and a :class:`LockRefusal`."""
    HELD = 33
    """Agent to process: :class:`Held`."""
    RELEASE = 34
    """Process to agent: :class:`Release`. Answered with DONE or REFUSED."""
    DONE = 35
    """Agent to process; the body is empty."""
    CANCEL = 36
    """Process to agent: the id of an ACQUIRE, which comes to nothing whatever has become of it. Answered with DONE."""
    LOOK = 37
    """Process to agent: :class:`Look`. Answered with HELD or REFUSED."""
    LISTEN = 38
    """Process to agent: :class:`Listen`, or empty. Answered with DONE; from then on this connection receives LOST for
    the whole process."""
    LOST = 39
    """Agent to process, unasked, under the request number of the LISTEN: :class:`Lost`."""
    CLAIM = 40
    """Process to agent: :class:`Claim`. Answered with CLAIMED or REFUSED."""
    CLAIMED = 41
    """Agent to process: ``list[Claimed]``, one for each hold that was claimed."""
    GET = 42
    """Process to agent: a name. Answered with SEEN or REFUSED; "not held" may come from the agent's cache."""
    SEEN = 43
    """Agent to process: :class:`holdfast.protocol.frames.LockView`."""
    HAND_OVER = 44
    """Process to agent: ``list[Release]``. The process stops relying on these locks and leaves them to callers that
    know their LockIDs. Answered with DONE when the service has recorded that, or with REFUSED."""


class Acquire(Struct, array_like=True, gc=False):
    id: int
    """Chosen by the process, which uses it once; the same on all its connections."""
    name: str
    ttl_ms: int
    wait_ms: int
    """0: try once."""
    max_hold_ms: int = 0
    """0: ``MAX_HOLD_MS_DEFAULT``."""
    options: Options | None = None
    renews: bool = True
    """False: only a LOOK with ``renew`` renews it."""


class Held(Struct, array_like=True, gc=False):
    token: int
    remaining_ms: int
    """Add it to what your clock said *before* you sent the request: until then the lock is yours."""


class Release(Struct, array_like=True, gc=False):
    name: str
    token: int


class Look(Struct, array_like=True, gc=False):
    """Until when may I rely on the lock? It counts as a sign of life for this lock."""

    name: str
    token: int
    renew: bool = False
    """Answer only when the service has renewed the lease."""
    ttl_ms: int = 0
    """Renew it for so long, now and later; 0: as before."""


class TracedAcquire(Acquire, array_like=True, gc=False):
    """As the agent reads it, like the next two. The context is decoded apart, so that a bad one fails no request."""

    traced: msgspec.Raw = msgspec.Raw()
    """A :class:`holdfast.protocol.tracing.Traced`; empty unless the call is sampled."""


class TracedRelease(Release, array_like=True, gc=False):
    traced: msgspec.Raw = msgspec.Raw()


class TracedLook(Look, array_like=True, gc=False):
    traced: msgspec.Raw = msgspec.Raw()


class Listen(Struct, array_like=True, gc=False):
    hands_over: bool = False
    """Whether the process sends HAND_OVER before it exits. Otherwise the agent hands over the locks that are not
    renewed when the process ends, however it ends."""
    reconnects: bool = False
    """Whether the process connects again before the deadlines of its locks if its connections are closed."""


class Lost(Struct, array_like=True, gc=False):
    name: str
    token: int
    reason: int
    """A :class:`holdfast.protocol.frames.Reason`."""
    text: str


class ClaimedHold(Struct, array_like=True, gc=False):
    """What the process holds, as it asked for it."""

    name: str
    token: int
    ttl_ms: int
    max_hold_ms: int = 0
    lock_delay_ms: int = 0
    renews: bool = True
    metadata: bytes = b""
    is_released: bool = False
    """Whether its RELEASE was sent, and not answered: the process does not rely on it, and sends the RELEASE again."""


class Claim(Struct, array_like=True, gc=False):
    """Holds that a process still relies on. A new agent adopts them; the one that has them reports their deadlines."""

    instance: str
    """The instance of the agent that had them, from its WELCOME."""
    holds: list[ClaimedHold]
    """At most ``CLAIMS_MAX``."""
    passive: bool = False
    """Whether a timer sent this and not the program. It is no sign of life then."""
    partial: bool = False
    """Whether the agent may answer before the service has confirmed every hold."""


class Claimed(Struct, array_like=True, gc=False):
    remaining_ms: int
    """As in :class:`Held`; 0 with a reason: it is lost. 0 without one: it is not confirmed yet."""
    reason: int = 0
    """Why; a :class:`holdfast.protocol.frames.Reason`."""
    text: str = ""


class LockRefusal(Refusal, array_like=True):
    """A :class:`Refusal` with all that the SDK's exception says (``holdfast.core.agent_refusals``)."""

    exception: str = ""
    """Its name; empty when code and message say it all."""
    details: dict[str, Any] = {}  # noqa: RUF012 - msgspec copies it
    """Its attributes."""


decode_acquire = decoder(TracedAcquire)
decode_held = decoder(Held)
decode_release = decoder(TracedRelease)
decode_cancel = decoder(int)
decode_look = decoder(TracedLook)
decode_hand_over = decoder(list[Release])
decode_listen = decoder(Listen)
decode_lost = decoder(Lost)
decode_claim = decoder(Claim)
decode_claimed = decoder(list[Claimed])
decode_get = decoder(str)
decode_seen = decoder(LockView)
decode_lock_refusal = decoder(LockRefusal)
