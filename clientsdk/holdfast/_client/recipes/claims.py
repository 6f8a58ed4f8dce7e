"""Any one of many names, and work that is offered under a prefix.

A claim tries one group after the other, in random order so that none is starved. It waits in all of them only when none
has anything, because each may then grant a name and all but one have to go back.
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
"""For so long a client's waiting claims do not try a group again that had no offers."""
SLOW_MS: Final = 1000.0
"""A group that has not answered a try after this time does not hold up the next one."""
SLOW_SKIPPED_MS: Final = 5000.0
SAME_GROUP_SHARE: Final = 0.9
"""So many claims after a ``done(wait=False)`` join its batch. The others keep the other groups from starving."""
BACKOFF_MS: Final = 100.0
BACKOFF_MS_MAX: Final = 5000.0
"""Work that a client leaves unfinished again stays closed for a time that doubles from the first to the second."""
REMEMBERED_MAX: Final = 4096
_WITHDRAWAL: Final = Record(MarkKind.OFFER)


class History:
    """What a client's claims have learned. It is safe to forget."""

    def __init__(self) -> None:
        self.skipped: dict[tuple[str, int], float] = {}
        """By prefix and group: until when a try is not worth its round trip."""
        self.backoffs_ms: dict[str, float] = {}
        """By name: its backoff if it is left unfinished once more."""
        self.finishing: GroupClient | None = None
        """The group for which a ``done(wait=False)`` has just been queued."""


class _Unawaited(Nobody):
    """The waiter of a ``done(wait=False)``."""

    def __init__(self, link: Connector, name: str) -> None:
        self._link = link
        self._name = name
        self._has_warned = False

    def set_exception(self, exception: BaseException, /) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        if isinstance(exception, LockLost):
            self._link.log(logging.WARNING, "%r was lost before it was done; it comes back", self._name)
        else:
            self._link.log(logging.WARNING, "%r was done, but may come back: %s", self._name, exception)


class _NoListener:
    def hold_lost(self, reason: Reason, text: str) -> None:
        """Nobody works under this hold any more."""


class Choice(NamedTuple):
    """What a claim chooses from: names, or else the offers under a prefix."""

    names: list[str]
    prefix: str


def choice_of(names: Iterable[str] | None, prefix: str | None) -> Choice:
    if names is not None and prefix is None:
        return Choice(names_of(names), "")
    if names is not None or prefix is None:
        raise InvalidArgument("pass either a list of names or prefix=")
    if not prefix_of(prefix).endswith(SEPARATORS):
        raise InvalidArgument(f"a prefix of offers ends with '/' or ':', as in 'orders/'; not {prefix!r}")
    check_name(prefix)
    return Choice([], prefix)


class _Request(NamedTuple):
    group: GroupClient
    names: list[str]


def _requests_for(core: ClientCore, choice: Choice) -> list[_Request]:
    """One for each group concerned, and more where its names exceed the limits of a claim."""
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
        """The name that was claimed. Raises :class:`NotHeld` before there is one."""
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
        promising = [request for request in requests if not self._is_skipped(request.group)]
        try:
            if limit.only_tries:
                await self._try_each(parallel, promising + [each for each in requests if each not in promising], limit)
                return
            if len(requests) > 1:
                with contextlib.suppress(LockTimeout, Unavailable, Throttled, QuotaExceeded):
                    await self._try_each(parallel, promising, limit)
                    return
            await self._wait_in_all(parallel, requests, limit)
        except Unavailable as error:
            raise Unavailable(f"could not claim {self._name!r}; nothing is held: {core.trouble}") from error

    async def _try_each(self, parallel: Parallel, requests: list[_Request], limit: WaitLimit) -> None:
        """Raises :class:`LockTimeout` if every name is taken, and a group's error if that is not known."""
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
        """Without a backoff, work that always fails would use up a core and the tenant's rate."""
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
        """The client keeps the name, while this object and its worker go on."""
        link, hold = self._link, self._hold
        link.log(logging.WARNING, "%r was left without done() again; it comes back in %g s", hold.name, delay_ms / 1000)
        hold.listen(_NoListener())
        link.core.after(delay_ms, hold.give_up)
        self._hold = self._new_hold(hold.name, self._wait_ms)
        self._hold.token = hold.token
        self._note_release()


class Claim(ClaimSteps, RecipeLock):
    """Made by :meth:`Client.claim_any`. Each acquire returns a claim of its own, which is the lock on ``name``."""

    async def done(self, *, wait: bool = True) -> None:
        """Finish the work: withdraw its offer and release the name, in one step.

        An offer that was repeated after this claim stays. Raises :class:`LockLost` if the name was lost before; then
        the work comes back. After ``OutcomeUnknown`` or ``Unavailable`` it may come back.

        ``wait=False`` returns at once, so that the next claim shares the round trip. A failure is then only logged.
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
    """A group that is down does not end the wait for the work of the others."""
    if isinstance(error, Unavailable):
        return any(attempt.hold.state is WAITING for attempt in attempts)
    return isinstance(error, LockLost)


def _unpacked(names: tuple[str, ...]) -> list[str]:
    if not all(isinstance(name, str) for name in names):
        raise InvalidName("each name is a str and an argument of its own: pass a list as *names")
    return names_of(names)


async def offer(link: Connector, names: tuple[str, ...]) -> int:
    """Returns how many were not offered before."""
    checked = _unpacked(names)
    for name in checked:
        if not 1 <= len(prefixes_of(name)) <= DEPTH_MAX:
            raise InvalidName(f"an offered name has 1 to {DEPTH_MAX} of '/' and ':', as in 'orders/17'; not {name!r}")
    return sum(is_new for _, is_new, _ in await ask_each(link, Kind.MARK, checked, lease=int(MarkKind.OFFER)))


async def withdraw(link: Connector, names: tuple[str, ...]) -> int:
    """Returns how many were offered."""
    return sum(status == Status.OK for status, _, _ in await ask_each(link, Kind.WITHDRAW, _unpacked(names)))
