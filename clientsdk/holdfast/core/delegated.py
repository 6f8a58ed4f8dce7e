"""A lock that its group has delegated to this client, with a range of tokens.

Whoever has it may let one user after the other have the lock, each under the next token of the range, without asking
the group. When somebody else needs to know about the name, the group recalls the hold; then it is released, if nobody
uses it, or settled: from then on it is an ordinary one under the token in use.

If the client does not answer a recall within ``SETTLE_MS_MAX``, a steal or break may take the whole range. So the right
to grant is a short lease of its own, which counts from the last request whose response showed no recall.
"""

from __future__ import annotations

from typing import Any, Final, Protocol, cast

from holdfast.protocol.errors import HoldfastError, Rejected
from holdfast.protocol.frames import LEFT, SDK_HELD, HeldRow, Kind, Options
from holdfast.protocol.levels import DELEGATING
from holdfast.protocol.limits import SETTLE_MS_MAX

from .client import ClientCore
from .lease import ELSEWHERE_MS, reason_of, valid_until
from .lock import ACQUIRE, HELD, MOVED, OK, RELEASING, Hold, Listener
from .runtime import GRAIN_BITS, RETRY_MS_MAX, Waiter
from .saved import SavedHold

_SETTLE: Final = int(Kind.SETTLE)


class Delegate(Listener, Protocol):
    """Who listens to a :class:`DelegatedHold`."""

    def hold_recalled(self) -> None:
        """Somebody else needs to know about the name: answer with :meth:`DelegatedHold.release` if nobody uses it, else
        with :meth:`DelegatedHold.settle`. Until then the lease is not extended."""


class DelegatedHold(Hold):
    """As a :class:`Hold`; it is a delegated one only if the group made it that (:attr:`is_delegated`)."""

    __slots__ = ("_settling", "_since_ms", "is_recalled", "last_token", "metadata", "tokens")

    def __init__(
        self,
        core: ClientCore,
        name: str,
        ttl_ms: int,
        wait_ms: int,
        options: Options | None,
        renews: bool,
        tokens: int,
    ) -> None:
        """``tokens``: how many to ask for, 1 to ``DELEGATED_TOKENS_MAX``; 0 for an ordinary hold."""
        super().__init__(core, name, ttl_ms, wait_ms, options, None, renews)
        self.tokens = tokens
        self.last_token = 0
        """The last of its range; 0 when it is an ordinary hold."""
        self.is_recalled = False
        self.metadata = options.metadata if options is not None else b""
        """Of whoever uses it now: what others are shown once it is settled."""
        self._since_ms = 0.0
        """Since when that one has it."""
        self._settling: _Settling | None = None

    @property
    def is_delegated(self) -> bool:
        return self.last_token != 0

    # Granted by the group.

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        """``listener`` is a :class:`Delegate`."""
        self.last_token, self.is_recalled, self._settling = 0, False, None
        super().acquire(waiter, listener)

    @property
    def _mark(self) -> int:
        return SDK_HELD + self.tokens if self.group.level >= DELEGATING else SDK_HELD

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if kind == ACQUIRE and status == OK and isinstance(detail, int):
            self.last_token, self._since_ms = detail, self.core.now_ms
        super().answered(kind, status, token, deadline_ms, detail, seq, sent_ms)

    # Granted here.

    @property
    def grants_until_ms(self) -> float:
        """The time until which :meth:`grant_next` may be called; 0 if it may not."""
        lease = self.lease
        if lease is None or self.token >= self.last_token or self.is_recalled:
            return 0.0
        return min(self.until_ms, valid_until(lease.confirmed_ms, SETTLE_MS_MAX))

    @property
    def has_next(self) -> bool:
        """Whether the next user may have the lock without a request to the group."""
        return self.grants_until_ms > self.core.clock()

    def grant_next(self) -> int:
        """Pass the lock to its next user, and return that user's token. Check :attr:`has_next` first."""
        assert self.token < self.last_token, "the range has no more tokens"
        held = self.group.held
        lease = held.pop(self.token)
        self.token += 1
        self._since_ms = self.core.clock()
        held[self.token] = lease
        if self._since_ms > lease.renewed_ms + SETTLE_MS_MAX / 2:
            lease.renew()  # so that a name in steady use never loses its right to grant
        return self.token

    def keep(self, renews: bool) -> None:
        """Whether its lease is renewed from now on: not while nobody uses it."""
        self.renews = renews
        lease = self.lease
        # It may stand at its end. Mostly it has not come to its renewal since, and nothing needs to move.
        if renews and lease is not None and lease.bucket > int(lease.renewal_ms) >> GRAIN_BITS:
            lease.schedule()

    @property
    def used_ms(self) -> int:
        """For how long its present user has it."""
        return int(self.core.clock() - self._since_ms) if self.is_delegated else 0

    # Recalled.

    @property
    def is_kept(self) -> bool:
        # The group would not extend it.
        return self.renews and not self.is_recalled

    def is_listed_as(self, row: HeldRow) -> bool:
        return row.token == self.token or row.token <= self.token <= row.last_token

    def recall(self) -> bool:
        # A recall may come late, when what it asks for was settled long ago: that is no loss.
        if self.is_delegated and not self.is_recalled and self.state is HELD:
            self.is_recalled = True
            if self._listener is not None:
                cast(Delegate, self._listener).hold_recalled()
        return True

    def settle(self) -> None:
        """Its present user keeps it: it is an ordinary hold from here on. A release waits until the group knows."""
        assert self.state is HELD, "only what is held is settled"
        if self.is_delegated and self._settling is None:
            self.is_recalled = True
            self._settling = _Settling(self, SDK_HELD)

    def settled(self, settling: _Settling, status: int, detail: object) -> None:
        if self._settling is not settling:
            return
        self._settling = None
        self.last_token, self.is_recalled = 0, False
        if self.state is RELEASING:
            self._send_release()
        elif status != OK:
            self.lose(*reason_of(detail))
        elif self.lease is not None:
            self.lease.schedule()

    def _send_release(self) -> None:
        if self._settling is None:
            super()._send_release()

    def leave_to_its_caller(self) -> None:
        """From then on the name is free as soon as anybody releases the token."""
        if self.group.level >= DELEGATING:
            _Settling(self, 0)
        super().leave_to_its_caller()

    def leave_to_its_user(self) -> None:
        """Who takes it over through another client, and relies on it until then."""
        if self.group.level >= DELEGATING:
            _Settling(self, LEFT)
        super().leave_to_its_caller()

    # Going on in another run of the program.

    def save(self) -> SavedHold:
        saved = super().save()
        saved.last_token, saved.is_recalled = self.last_token, self.is_recalled
        return saved

    def resume(self, saved: SavedHold, waiter: Waiter, listener: Listener) -> None:
        self.last_token = saved.last_token
        super().resume(saved, waiter, listener)
        if saved.is_recalled:
            self.core.after(0.0, self._recall_again)

    def _recall_again(self) -> None:
        self.recall()


class _Settling:
    """A SETTLE, said until it is answered."""

    __slots__ = ("_core", "_hold", "_mark", "_name", "_options", "_token")

    def __init__(self, hold: DelegatedHold, mark: int) -> None:
        """``mark``: ``SDK_HELD`` if the client goes on relying on it, ``LEFT`` if its user does."""
        self._hold = hold
        self._core, self._name, self._token = hold.core, hold.name, hold.token
        self._options = Options(metadata=hold.metadata) if hold.metadata else None
        self._mark = mark
        self._issue()

    def _issue(self) -> None:
        if not self._core.closed:
            group = self._core.group_of(self._name)
            group.writes.call(
                self, _SETTLE, self._name, self._mark, self._token, self._hold.used_ms, options=self._options
            )

    def answered(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        if status == MOVED:
            self._core.repeat_after(ELSEWHERE_MS, self._issue)
        else:
            self._hold.settled(self, status, detail)

    def failed(self, kind: int, error: HoldfastError) -> None:
        if isinstance(error, Rejected):
            self._core.repeat_after(RETRY_MS_MAX, self._issue)
