"""Messages between a process and the agent on its machine (``docs/internals/agent-protocol.md``).

They use the framing of ``protocol.stream`` on a Unix socket. HELLO, WELCOME, REFUSED, PING and PONG come
from :mod:`holdfast_common.protocol.messages`. The agent's own message kinds start at 32.

The structs are sent by position, also between releases. Only append fields, each with a default.
"""

from __future__ import annotations

import enum
from typing import Any, Final

import msgspec

from holdfast_common.protocol.frames import LockView, Loss, Options, decoder
from holdfast_common.protocol.messages import Refusal

Struct = msgspec.Struct

CLAIMS_MAX: Final = 1_000
"""The most holds in one CLAIM. A process with more holds sends several messages."""
MAX_HOLD_MS_MAX: Final = 365 * 24 * 3600 * 1000
SHARED_RETRY_MS: Final = 120_000
"""The least time for which the end of a hold is retried if another process may have extended its lease."""
IDLE_LOCKS: Final = 10_000
"""The default number of released locks that the agent keeps for reuse, per API key."""


# The numbers are sent between releases. Never change or reuse one; a new member gets a new number.
class AgentMsg(enum.IntEnum):
    """The kinds of agent messages, with the direction and body of each."""

    ACQUIRE = 32
    """Process to agent: :class:`Acquire`. The response is HELD, or REFUSED with a :class:`LockRefusal`."""
    HELD = 33
    """Agent to process: :class:`Held`."""
    RELEASE = 34
    """Process to agent: :class:`Release`. The response is DONE or REFUSED."""
    DONE = 35
    """Agent to process; the body is empty."""
    CANCEL = 36
    """Process to agent: the id of an ACQUIRE to cancel, or to undo if it was granted. The response is DONE."""
    LOOK = 37
    """Process to agent: :class:`LeaseQuery`. The response is HELD or REFUSED."""
    LISTEN = 38
    """Process to agent: :class:`Listen`, or an empty body. The response is DONE, after which this connection receives
    the LOST messages of the whole process."""
    LOST = 39
    """Agent to process: :class:`Lost`. The agent pushes it with the request id of the LISTEN."""
    CLAIM = 40
    """Process to agent: :class:`Claim`. The response is CLAIMED or REFUSED."""
    CLAIMED = 41
    """Agent to process: ``list[Claimed]``, one for each hold that was claimed."""
    GET = 42
    """Process to agent: a lock name. The response is SEEN or REFUSED; "not held" may come from the agent's cache."""
    SEEN = 43
    """Agent to process: :class:`holdfast_common.protocol.frames.LockView`."""
    HAND_OVER = 44
    """Process to agent: ``list[Release]``. The process stops relying on these locks and leaves them to callers that
    know their LockIDs. The response is DONE once the service has recorded that, or REFUSED."""
    QUIET_RELEASE = 45
    """Process to agent: the :class:`Release` of a quiet grant, on the connection that brought the grant. There is no
    response. If the connection has received any other message by the time this one is sent, a RELEASE must follow."""
    ATTEND = 46
    """Agent to process, without a request; the body is empty. The grants on this connection are no longer quiet."""
    THROTTLED = 47
    """Agent to process, without a request: the :class:`LockRefusal` with which the service is delaying requests."""
    KEY = 49
    """Process to agent: the API key that has replaced the one in its key file. The response is DONE or REFUSED."""


class Acquire(Struct, array_like=True, gc=False):
    id: int
    """A request id that the process chooses. It is unique across all connections of the process."""
    name: str
    ttl_ms: int
    wait_ms: int
    """The time to wait for the lock, or 0 to try once."""
    max_hold_ms: int = 0
    """How long the agent renews the lock without a sign of life from the process, or 0 for no limit of its own."""
    options: Options | None = None
    renews: bool = True
    """Whether the agent renews the lease automatically. If false, only a LOOK with ``renew`` does."""


class Held(Struct, array_like=True, gc=False):
    token: int
    remaining_ms: int
    """The time for which the lock is valid, counted from a clock reading taken *before* the request was sent."""


class Granted(Held, array_like=True, gc=False):
    """The :class:`Held` that responds to an ACQUIRE on a connection that has asked for quiet grants."""

    quiet_ms: int | None = None
    """The time for which the process may use QUIET_RELEASE, counted like ``remaining_ms``, or 0. None means that the
    agent does not know of the request for quiet grants, because it has been reloaded."""


class Release(Struct, array_like=True, gc=False):
    name: str
    token: int


class LeaseQuery(Struct, array_like=True, gc=False):
    """A request for the remaining lease time of a lock. It also tells the agent that the process is still using the
    lock."""

    name: str
    token: int
    renew: bool = False
    """Whether the agent responds only after the service has renewed the lease."""
    ttl_ms: int = 0
    """The new TTL for this and later renewals, or 0 to keep the current one."""


class TracedAcquire(Acquire, array_like=True, gc=False):
    """An :class:`Acquire` as the agent decodes it.

    The trace context is left undecoded, so that an invalid one cannot fail the request.
    """

    traced: msgspec.Raw = msgspec.Raw()
    """A :class:`holdfast_common.protocol.tracing.Traced`; empty unless the call is sampled."""


class TracedRelease(Release, array_like=True, gc=False):
    traced: msgspec.Raw = msgspec.Raw()
    loss: Loss | None = None
    """The loss that the process reports, if it has lost the lock."""
    renews: bool = True
    """The ``renews`` of the lost lock's acquire, which the agent may have forgotten."""


class TracedLeaseQuery(LeaseQuery, array_like=True, gc=False):
    traced: msgspec.Raw = msgspec.Raw()


class Listen(Struct, array_like=True, gc=False):
    hands_over: bool = False
    """Whether the process promises to send HAND_OVER before it exits.

    If not, the agent itself hands over the process's locks with ``renew=False`` when the process ends, even by a crash.
    """
    reconnects: bool = False
    """Whether the process will reconnect before its locks expire if its connections are closed."""
    quiet: bool = False
    """Whether the process asks for quiet grants on this connection. The request lasts until the agent reloads."""
    throttling: bool = False
    """Whether the process asks for THROTTLED messages."""
    hands_over_expired: bool = False
    """Whether the process sends HAND_OVER when a lock with ``renew=False`` expires, if that lock needs it.

    If not, the agent refuses to acquire such locks for it.
    """


class Lost(Struct, array_like=True, gc=False):
    name: str
    token: int
    reason: int
    """A :class:`holdfast_common.protocol.frames.Reason`."""
    text: str


class ClaimedHold(Struct, array_like=True, gc=False):
    """A hold of the process, with the options that it was acquired with."""

    name: str
    token: int
    ttl_ms: int
    max_hold_ms: int = 0
    lock_delay_ms: int = 0
    renews: bool = True
    metadata: bytes = b""
    is_released: bool = False
    """Whether a RELEASE is pending. The process then no longer relies on the hold, and will resend the RELEASE."""


class Claim(Struct, array_like=True, gc=False):
    """The holds that a process still relies on.

    A restarted agent adopts them. An agent that already manages them reports their deadlines.
    """

    instance: str
    """The instance id of the agent that granted the holds, from its WELCOME."""
    holds: list[ClaimedHold]
    """The holds, at most ``CLAIMS_MAX``."""
    passive: bool = False
    """Whether a timer sent this message rather than the application. If so, it does not restart ``max_hold_ms``."""
    partial: bool = False
    """Whether the agent may respond before the service has confirmed every hold."""


class Reclaim(Claim, array_like=True, gc=False):
    """The :class:`Claim` that a process sends to a restarted agent. The agent decodes every CLAIM as this."""

    silent_ms: tuple[int, ...] = ()
    """For each hold, the time since its last sign of life, so that a restart does not begin ``max_hold_ms`` anew."""


class Claimed(Struct, array_like=True, gc=False):
    remaining_ms: int
    """The remaining lease time, as in :class:`Held`.

    A value of 0 means that the hold is lost if ``reason`` is set, and that it is not confirmed yet otherwise.
    """
    reason: int = 0
    """The :class:`holdfast_common.protocol.frames.Reason` for which the hold was lost."""
    text: str = ""
    """The explanation of the loss. A hold that has time left has one if the service refuses to renew it."""


class LockRefusal(Refusal, array_like=True):
    """A :class:`Refusal` that carries enough detail to rebuild the SDK's exception."""

    exception: str = ""
    """The name of the exception class, or empty if the code and message are enough."""
    details: dict[str, Any] = {}  # noqa: RUF012 - msgspec copies it
    """The attributes of the exception."""


decode_acquire = decoder(TracedAcquire)
decode_held = decoder(Held)
decode_granted = decoder(Granted)
decode_release = decoder(TracedRelease)
decode_cancel = decoder(int)
decode_lease_query = decoder(TracedLeaseQuery)
decode_hand_over = decoder(list[Release])
decode_listen = decoder(Listen)
decode_lost = decoder(Lost)
decode_claim = decoder(Reclaim)
decode_claimed = decoder(list[Claimed])
decode_get = decoder(str)
decode_key = decoder(str)
decode_lock_view = decoder(LockView)
decode_lock_refusal = decoder(LockRefusal)
