"""Claims. A claim locks any one name from a list, or any one of the names that are offered under a prefix.

A claim tries the shard groups one after another, in random order so that none is starved. It waits in all groups at
once only if none has a free name. That is costly: each group may then grant a name, and all but one must be released
again.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Iterable
from functools import partial
from math import inf
from typing import Final, NamedTuple, Self

from msgspec.structs import replace

from holdfast._transport.base import Connector
from holdfast._util.arguments import prefix_of
from holdfast.core.call import Nobody
from holdfast.core.claim import ClaimHold
from holdfast.core.client import ClientCore
from holdfast.core.finish import Record
from holdfast.core.lease import GroupClient
from holdfast.core.lock import WAITING, Hold
from holdfast.errors import (
    InvalidArgument,
    InvalidName,
    LockLost,
    LockTimeout,
    NotHeld,
    QuotaExceeded,
    Throttled,
    Unavailable,
)
from holdfast.protocol.frames import Kind, MarkKind, Options, Reason, Status
from holdfast.protocol.limits import CLAIM_BYTES_MAX, CLAIM_NAMES_MAX, DEPTH_MAX
from holdfast.protocol.names import SEPARATORS, check_name, prefixes_of, tag_of

from .base import RecipeLock, RecipeSteps, WaitLimit, names_of
from .parallel import Attempt, Parallel, ask_each

EMPTY_MS: Final = 100.0
"""The time for which a client's waiting claims skip a group that had no free offers."""
SLOW_MS: Final = 1000.0
"""The time after which a claim tries the next group, although the previous one has not responded yet."""
SLOW_SKIPPED_MS: Final = 5000.0
"""The time for which a client's claims skip a group that was slow to respond."""
SAME_GROUP_SHARE: Final = 0.9
"""The fraction of claims that, right after a ``done(wait=False)``, first try the same shard group and share its batch.

The remaining claims keep the other groups from starving.
"""
BACKOFF_MS: Final = 100.0
BACKOFF_MS_MAX: Final = 5000.0
"""The longest backoff for a claimed name whose work was left unfinished.

The backoff starts at ``BACKOFF_MS``, and doubles each time the client leaves the same name unfinished again.
"""
REMEMBERED_MAX: Final = 4096
_WITHDRAWAL: Final = Record(MarkKind.OFFER)


class History:
    """Hints that a client has collected from earlier claims. They only affect speed, and can be dropped at any time."""

    def __init__(self) -> None:
        self.skipped: dict[tuple[str, int], float] = {}
        """The time until which a group is not worth trying, by prefix and group number."""
        self.backoffs_ms: dict[str, float] = {}
        """For each claimed name, the backoff to apply if its work is left unfinished once more."""
        self.finishing: GroupClient | None = None
        """The group for which a ``done(wait=False)`` has just been queued."""


class _Unawaited(Nobody):
    """The waiter of a ``done(wait=False)``. It logs a failure, because no caller awaits the result."""

    def __init__(self, link: Connector, name: str) -> None:
        self._link = link
        self._name = name
        self._has_warned = False

    def set_exception(self, exception: BaseException, /) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        if isinstance(exception, LockLost):
            self._link.log(logging.WARNING, "lost %r before done(); it can be claimed again", self._name)
        else:
            self._link.log(
                logging.WARNING, "done() failed for %r, so it may be claimed again: %s", self._name, exception
            )


class _NoListener:
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Ignore the loss, because no work runs under this hold any more."""


class Choice(NamedTuple):
    """The candidates of a claim, which are either a list of names or the names offered under a prefix."""

    names: list[str]
    prefix: str


def choice_of(names: Iterable[str] | None, prefix: str | None) -> Choice:
    if names is not None and prefix is None:
        return Choice(names_of(names), "")
    if names is not None or prefix is None:
        raise InvalidArgument("pass exactly one of names and prefix")
    if not prefix_of(prefix).endswith(SEPARATORS):
        raise InvalidArgument(f"prefix must end with '/' or ':', as in 'orders/', got {prefix!r}")
    check_name(prefix)
    return Choice([], prefix)


class _Request(NamedTuple):
    group: GroupClient
    names: list[str]


def _requests_for(core: ClientCore, choice: Choice) -> list[_Request]:
    """Return one request for each group involved, or several if a group's names exceed the limits of one request."""
    if choice.prefix:
        has_tag = tag_of(choice.prefix) != choice.prefix
        return [_Request(group, []) for group in ([core.group_of(choice.prefix)] if has_tag else core.all_groups())]
    requests: list[_Request] = []
    filling: dict[GroupClient, tuple[list[str], int]] = {}
    for name in choice.names:
        group, size = core.group_of(name), len(name.encode()) + 1
        names, room = filling.get(group, ([], 0))
        if size > room or len(names) == CLAIM_NAMES_MAX:
            names, room = [], CLAIM_BYTES_MAX
            requests.append(_Request(group, names))
        names.append(name)
        filling[group] = (names, room - size)
    return requests


class ClaimSteps(RecipeSteps):
    """The logic of a claim, for both asyncio and threads."""

    def __init__(
        self, link: Connector, choice: Choice, ttl_ms: int, wait_ms: int, options: Options | None, history: History
    ) -> None:
        title = f"{choice.prefix}*" if choice.prefix else f"any of {len(choice.names)} names"
        super().__init__(link, title, ttl_ms, wait_ms, options)
        self._choice = choice
        self._history = history
        self._may_back_off = False

    def _copy(self) -> Self:
        return type(self)(self._link, self._choice, self._ttl_ms, self._wait_ms, self._options, self._history)

    @property
    def name(self) -> str:
        """The name that was claimed.

        Raises:
            NotHeld: If no name has been claimed yet.
        """
        mine = self._mine()
        mine._check_unambiguous()
        hold = mine._hold
        if not hold.token:
            raise NotHeld(f"{self._name!r} is not claimed yet: use a 'with' block, or call acquire()")
        return hold.name

    async def _obtain(self, limit: WaitLimit) -> None:
        core, (names, prefix) = self._link.core, self._choice
        if not (names or prefix or limit.only_tries):
            raise InvalidArgument("there are no names to wait for: pass at least one")
        if not core.ready:
            await self._ready(limit.left_ms)
        core.check_open()
        # All names begin with the key's prefix if the lowest and the highest do.
        for name in filter(None, (prefix, min(names, default=""), max(names, default=""))):
            core.check_permission(Kind.CLAIM, name, None)
        parallel = Parallel(self._link)
        await parallel.acquire("claim", self._name, partial(self._claim, parallel, limit))

    async def _claim(self, parallel: Parallel, limit: WaitLimit) -> None:
        core = self._link.core
        requests = _requests_for(core, self._choice)
        core.rng.shuffle(requests)
        finishing, self._history.finishing = self._history.finishing, None
        if finishing is not None and core.rng.random() < SAME_GROUP_SHARE:
            requests.sort(key=lambda request: request.group is not finishing)
        promising: list[_Request] = []
        skipped: list[_Request] = []
        for request in requests:
            (skipped if self._is_skipped(request.group) else promising).append(request)
        try:
            if limit.only_tries:
                await self._try_each(parallel, promising + skipped, limit)
                return
            if len(requests) > 1:
                with contextlib.suppress(LockTimeout, Unavailable, Throttled, QuotaExceeded):
                    await self._try_each(parallel, promising, limit)
                    return
            await self._wait_in_all(parallel, requests, limit)
        except Unavailable as error:
            raise Unavailable(f"could not claim {self._name!r}; nothing is held: {core.trouble}") from error

    async def _try_each(self, parallel: Parallel, requests: list[_Request], limit: WaitLimit) -> None:
        """Try the groups one after another without queueing, and keep the first name that is granted.

        Raise ``LockTimeout`` if every name is taken. If no name was granted and a group failed, raise that group's
        error.
        """
        clock = self._link.core.clock
        untried: deque[_Request | str] = deque(requests)
        attempts: list[Attempt] = []
        failure: BaseException | None = None
        slow_at_ms = 0.0
        try:
            while not self._keep_one(attempts):
                for attempt in [attempt for attempt in attempts if attempt.done()]:
                    attempts.remove(attempt)
                    attempt.hold.give_up()
                    if not isinstance(attempt.error, LockTimeout):
                        failure = failure or _failure_of(attempt)
                    elif isinstance(attempt.hold, ClaimHold):
                        self._skip(attempt.hold.group, EMPTY_MS)
                        untried += attempt.hold.unsure
                if attempts and clock() < slow_at_ms:
                    await parallel.change(slow_at_ms - clock())
                    continue
                for attempt in attempts:
                    self._skip(attempt.hold.group, SLOW_SKIPPED_MS)
                if untried and (limit.only_tries or not limit.is_over):
                    attempts.append(Attempt(parallel, self._hold_for(untried.popleft(), 0)))
                    slow_at_ms = clock() + min(SLOW_MS, limit.left_ms or SLOW_MS)
                elif attempts and limit.only_tries:
                    slow_at_ms = inf
                else:
                    raise failure or LockTimeout(self._name, 0)
        finally:
            self._give_back_others(attempts)

    async def _wait_in_all(self, parallel: Parallel, requests: list[_Request], limit: WaitLimit) -> None:
        attempts = [Attempt(parallel, self._hold_for(request, limit.left_ms)) for request in requests]
        try:
            while not self._keep_one(attempts):
                at = next((at for at, attempt in enumerate(attempts) if attempt.done()), None)
                if at is None:
                    await parallel.change()
                    continue
                error = _failure_of(attempts[at])
                if isinstance(error, LockTimeout):
                    if limit.seconds is not None:
                        raise LockTimeout(self._name, limit.seconds)
                elif limit.is_over or not _can_go_on(error, attempts):
                    raise error
                attempts[at].hold.give_up()
                attempts[at] = Attempt(parallel, self._hold_for(requests[at], limit.left_ms))
        finally:
            self._give_back_others(attempts)

    def _hold_for(self, request: _Request | str, wait_ms: int) -> Hold:
        if isinstance(request, str):
            return self._new_hold(request, wait_ms)
        options = replace(self._options or Options(), cursor="\n".join(request.names))
        prefix = self._choice.prefix or _common_prefix(request.names)
        return ClaimHold(self._link.core, request.group, prefix, self._ttl_ms, wait_ms, options)

    def _keep_one(self, attempts: list[Attempt]) -> bool:
        held = [attempt.hold for attempt in attempts if attempt.is_held]
        for hold in held:
            self._history.skipped.pop((self._choice.prefix, hold.group.number), None)
        if held:
            self._adopt(held[0])
        return bool(held)

    def _give_back_others(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            if attempt.hold is not self._hold:
                attempt.hold.give_up()

    def _is_skipped(self, group: GroupClient) -> bool:
        return self._history.skipped.get((self._choice.prefix, group.number), -inf) > self._link.core.clock()

    def _skip(self, group: GroupClient, for_ms: float) -> None:
        if len(self._history.skipped) >= REMEMBERED_MAX:
            self._history.skipped.clear()
        if self._choice.prefix:
            self._history.skipped[self._choice.prefix, group.number] = self._link.core.clock() + for_ms

    async def _done(self, *, wait: bool = True) -> None:
        await self._check_may_finish()
        hold = self._hold
        self._history.backoffs_ms.pop(hold.name, None)
        if wait:
            await self._finish(_WITHDRAWAL, patient=False)
        else:
            self._history.finishing = hold.group
            self._start_finish(_WITHDRAWAL, _Unawaited(self._link, hold.name), None, patient=False)

    def _block_ends(self, error: type[BaseException] | None) -> None:
        self._may_back_off = bool(self._choice.prefix) and (error is None or issubclass(error, Exception))

    async def leave(self, *, lost_for_certain: bool = False) -> LockLost | NotHeld | None:
        """End the block, and delay the release if this client has left the same name unfinished before.

        Without this backoff, work that always fails would use up a CPU core and the tenant's rate. For
        ``lost_for_certain`` and the result, see the base class.

        :meta private:
        """
        name, backoffs_ms = self._hold.name, self._history.backoffs_ms
        is_unfinished = self._may_back_off and self._is_valid
        backoff_ms = backoffs_ms.get(name, 0.0)
        if is_unfinished and backoff_ms:
            self._release_after(backoff_ms)
        lost = await super().leave(lost_for_certain=lost_for_certain)
        if is_unfinished:
            if len(backoffs_ms) >= REMEMBERED_MAX:
                backoffs_ms.clear()
            backoffs_ms[name] = min(2 * backoff_ms or BACKOFF_MS, BACKOFF_MS_MAX)
        return lost

    def _release_after(self, delay_ms: float) -> None:
        """Let the client hold the lock for another ``delay_ms``, but free this object and its worker at once."""
        link, hold = self._link, self._hold
        link.log(
            logging.WARNING,
            "%r was left without done() again; it can be claimed again in %g s",
            hold.name,
            delay_ms / 1000,
        )
        hold.listen(_NoListener())
        link.core.after(delay_ms, hold.give_up)
        self._hold = self._new_hold(hold.name, self._wait_ms)
        self._hold.token = hold.token
        self._note_release()


class Claim(ClaimSteps, RecipeLock):
    """A lock on any one of several names. Create it with :meth:`holdfast.Client.claim_any`.

    Each ``acquire()`` or ``async with`` returns a new claim, which holds the lock on :attr:`name`. It has the
    properties and methods of a :class:`Lock`.
    """

    async def done(self, *, wait: bool = True) -> None:
        """Finish the work by withdrawing its offer and releasing the name in one step.

        If the name was offered again after this claim was granted, the new offer stays.

        Args:
            wait: Whether to wait for the response. If false, the call returns at once, so that the next claim can share
                the round trip. A failure is then only logged.

        Raises:
            LockLost: If the lock had been lost. The work can be claimed again.
            NotHeld: If the claim is not held.
            OutcomeUnknown: If no response arrived in time. The work may be claimed again.
            Unavailable: If the service could not be reached in time. The work may be claimed again.
        """
        try:
            await self._mine()._done(wait=wait)
        finally:
            self._tidy()


def _common_prefix(names: list[str]) -> str:
    lowest, highest = min(names), max(names)
    return lowest[: next((at for at, letter in enumerate(lowest) if letter != highest[at]), len(lowest))]


def _failure_of(attempt: Attempt) -> BaseException:
    hold = attempt.hold
    return attempt.error or LockLost(hold.name, hold.token, hold.reason, hold.text)


def _can_go_on(error: BaseException, attempts: list[Attempt]) -> bool:
    """Return whether to keep waiting after ``error``. A group that is down does not end the wait in other groups."""
    if isinstance(error, Unavailable):
        return any(attempt.hold.state is WAITING for attempt in attempts)
    return isinstance(error, LockLost)


def _unpacked(names: tuple[str, ...]) -> list[str]:
    if not all(isinstance(name, str) for name in names):
        raise InvalidName("each name must be a string and a separate argument: pass a list as *names")
    return names_of(names)


async def offer(link: Connector, names: tuple[str, ...]) -> int:
    """Offer the names, and return how many of them were not offered before."""
    checked = _unpacked(names)
    for name in checked:
        if not 1 <= len(prefixes_of(name)) <= DEPTH_MAX:
            raise InvalidName(f"an offered name must contain 1 to {DEPTH_MAX} separators ('/' or ':'), got {name!r}")
    return sum(is_new for _, is_new, _ in await ask_each(link, Kind.MARK, checked, lease=int(MarkKind.OFFER)))


async def withdraw(link: Connector, names: tuple[str, ...]) -> int:
    """Withdraw the offers of the names, and return how many of them had been offered."""
    return sum(status == Status.OK for status, _, _ in await ask_each(link, Kind.WITHDRAW, _unpacked(names)))
