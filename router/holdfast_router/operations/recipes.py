"""Operations of the recipes. The router runs the SDK's steps (``holdfast._steps``), and then passes the lock to its
caller like the grant of an acquire."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import lru_cache
from math import inf
from typing import Any, Final

import msgspec
from msgspec.structs import asdict

from holdfast._steps import claims, election
from holdfast._steps.base import Recipe, WaitLimit
from holdfast._steps.gate import pass_gate
from holdfast._steps.once import Starting
from holdfast._steps.parallel import ask_each
from holdfast._steps.windows import windows_of
from holdfast._util.arguments import metadata_of
from holdfast.core.client import ClientCore
from holdfast.core.finish import Finish, Record, Work
from holdfast.core.lock import Hold
from holdfast.errors import HoldfastError, LockLost, NotHeld, Unavailable, after_a_change
from holdfast.protocol.frames import Kind, LockView, Options, Reason
from holdfast.protocol.levels import HARDENED
from holdfast.protocol.names import check_name
from holdfast.protocol.security.permissions import check_permission
from holdfast.protocol.tenants import KeyRole
from holdfast.protocol.text.metadata import metadata_fields

from . import recipe_requests as op
from .callers import Caller
from .local_link import TIMEOUT_MS, trace_context
from .locks import LockOperations, ReliedOn, acquired, attributed, check_held
from .requests import Done, Release
from .resumable import HoldSecrets
from .signed_text import RECEIPT, Receipt, TextSigner
from .streams import leader_of

HISTORIES_KEPT: Final = 32
"""The number of tenants for which the router remembers which groups had no offers or were slow."""

log = logging.getLogger("holdfast.router")


class _Link:
    """The transport through which one request runs its steps (see :class:`holdfast._steps.base.StepLink`)."""

    reporter = None

    def __init__(self, core: ClientCore) -> None:
        self.core = core
        self.trace = trace_context()

    def waiter(self) -> asyncio.Future[Any]:
        return asyncio.get_running_loop().create_future()

    def wall_ms(self) -> float:
        return time.time() * 1000

    async def ready(self, limit_s: float = inf) -> None:
        """Let the core restart if it has just dropped its connection, which takes one turn of the event loop."""
        if not self.core.ready:
            await asyncio.sleep(0)
        if not self.core.ready:
            raise Unavailable("this router cannot reach its cluster: try another one")

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def log(self, level: int, text: str, /, *what: object) -> None:
        log.debug(text, *what)  # The text concerns one tenant's request, not the operator.


class _Taking(Recipe):
    """Runs the steps of one request that acquires a lock."""

    def __init__(self, core: ClientCore, name: str, asked: op.RecipeAcquire, options: Options) -> None:
        self._link = _Link(core)
        self._name, self._ttl_ms, self._wait_ms, self._options = name, asked.ttl_ms, asked.wait_ms, options
        self._hold = self._new_hold(name, asked.wait_ms)
        # Below level 5, a holder cannot prove that a release is its own.
        self._is_relied_on = asked.resumable and any(group.level >= HARDENED for group in core.all_groups())

    @property
    def _step_link(self) -> _Link:
        return self._link

    @property
    def is_resumable(self) -> bool:
        return self._is_relied_on

    async def take(self) -> Hold:
        """Run the steps and return the held lock. After an error or a cancellation, nothing is held or awaited."""
        try:
            await self._obtain(WaitLimit(self._link, self._wait_ms))
        except BaseException:
            self._hold.give_up()
            raise
        return self._hold

    async def _take_by_name(self, limit: WaitLimit) -> None:
        self._hold = self._new_hold(self._name, limit.left_ms)
        self._hold.trace = self._link.trace
        await acquired(self._hold, ReliedOn() if self._is_relied_on else None)
        self._check_held()

    def _adopt(self, hold: Hold) -> None:
        self._hold = hold

    def _check_held(self) -> None:
        check_held(self._hold)


class _Start(Starting, _Taking):
    def __init__(self, core: ClientCore, asked: op.Once, options: Options) -> None:
        super().__init__(core, asked.name, asked, options)
        self._retry = asked.retry
        self._windows = windows_of(
            asked.every_ms / 1000, asked.timezone or None, asked.offset_ms / 1000, asked.tolerance_ms / 1000
        )
        self.has_used_window = False

    @property
    def window_ms(self) -> int:
        return self._window_ms

    @property
    def unrecorded(self) -> Record | None:
        """The record that a successful run still needs."""
        return self._record if self._retry else None

    async def _mark_if_due(self, window_ms: int, limit: WaitLimit) -> None:
        await super()._mark_if_due(window_ms, limit)
        self.has_used_window = window_ms > 0


class _Claim(claims.Claiming, _Taking):
    def __init__(
        self, core: ClientCore, choice: claims.Choice, asked: op.Claim, options: Options, history: claims.History
    ) -> None:
        super().__init__(core, choice.title, asked, options)
        self._choice, self._history = choice, history


class _Campaign(election.Campaigning, _Taking):
    pass


class RecipeOperations:
    def __init__(
        self,
        core_of: Callable[[int], ClientCore],
        holding_core_of: Callable[[int], ClientCore],
        locks: LockOperations,
        signer: TextSigner,
        secrets: HoldSecrets,
    ) -> None:
        self._core_of = core_of
        self._holding_core_of = holding_core_of
        self._locks = locks
        self._signer = signer
        self._secrets = secrets
        self._history_of = lru_cache(HISTORIES_KEPT)(_new_history)

    async def once(self, caller: Caller, asked: op.Once) -> op.Run:
        """Start a run of a job. Raises ``NotDue``, ``Conflict`` if a clock is wrong, or any error of an acquire."""
        core = self._core_for(caller, asked, asked.name)
        options = Options(metadata=metadata_of(asked.metadata), request=caller.request)
        start = _Start(core, asked, attributed(options, caller, core.group_of(asked.name)))
        try:
            grant = await self._granted(caller, start)
        except HoldfastError:
            with after_a_change() if start.has_used_window else nullcontext():
                raise
        return op.Run(
            **asdict(grant), window_ms=start.window_ms, receipt=self._receipt(caller, grant, start.unrecorded)
        )

    async def claim(self, caller: Caller, asked: op.Claim) -> op.Claimed:
        """Acquire one of the candidates. Raises ``LockTimeout`` if none is free within ``wait_ms``.

        The groups do not know the request id, because a retry may find its name in a different group.
        """
        choice = claims.choice_of(asked.names, asked.prefix)
        core = self._core_for(caller, asked, *choice.names or [choice.prefix])
        options = Options(metadata=metadata_of(asked.metadata), lock_delay_ms=asked.lock_delay_ms)
        options = attributed(options, caller, max(core.all_groups(), key=lambda group: group.level))
        grant = await self._granted(caller, _Claim(core, choice, asked, options, self._history_of(caller.tenant)))
        return op.Claimed(**asdict(grant), receipt=self._receipt(caller, grant, claims.WITHDRAWAL))

    async def campaign(self, caller: Caller, asked: op.Campaign) -> op.RecipeGrant:
        """Wait for the leadership. Raises ``LockTimeout`` if another candidate still leads after ``wait_ms``."""
        core = self._core_for(caller, asked, asked.name)
        options = Options(metadata=metadata_of(asked.value), request=caller.request)
        options = attributed(options, caller, core.group_of(asked.name))
        return await self._granted(caller, _Campaign(core, asked.name, asked, options))

    async def finish(self, caller: Caller, asked: op.Finish) -> Done:
        """Record the work as done and release its lock. Raises ``LockLost`` if the grant has ended."""
        receipt = self._signer.verify(caller.tenant, RECEIPT, asked.receipt, Receipt)
        link = self._link_for(caller, KeyRole.LOCKS, receipt.name)
        release = Release(name=receipt.name, token=receipt.token, secret=receipt.secret)
        if receipt.kind is None:
            try:
                return await self._locks.release(caller, release)
            except NotHeld:
                raise LockLost(receipt.name, receipt.token, Reason.EXPIRED, "its window stays used") from None
        work = Work(receipt.name, receipt.token, link.core.clock() + TIMEOUT_MS, request=caller.request)
        record, waiter = Record(receipt.kind, receipt.value, receipt.ttl_ms), link.waiter()
        link.core.check_open()
        Finish(link.core, work, record, waiter, link.trace, patient=False)
        with after_a_change():  # A rejected attempt is repeated in the background.
            await waiter
        if receipt.secret:
            # The group has only revoked a hold that its holder relies on. The work is recorded even if this fails.
            with suppress(HoldfastError):
                await self._locks.release(caller, release)
        return Done()

    async def offer(self, caller: Caller, asked: op.Offer) -> op.Counted:
        link = self._link_for(caller, KeyRole.LOCKS, *asked.names)
        return op.Counted(count=await claims.offer(link, tuple(asked.names), caller.request))

    async def withdraw(self, caller: Caller, asked: op.Withdraw) -> op.Counted:
        link = self._link_for(caller, KeyRole.LOCKS, *asked.names)
        return op.Counted(count=await claims.withdraw(link, tuple(asked.names), caller.request))

    async def proclaim(self, caller: Caller, asked: op.Proclaim) -> Done:
        """Change the leader's value. Raises ``LockLost`` if the grant has ended or is being revoked."""
        name, token = self._locks.named(caller, Release(name=asked.name, token=asked.token, lock_id=asked.lock_id))
        if not await election.proclaim(_Link(self._core_of(caller.tenant)), name, token, asked.value, caller.request):
            error = LockLost(name, token, Reason.EXPIRED, election.DEPOSED)
            error.definite = True  # The request itself changed nothing.
            raise error
        return Done()

    async def election(self, caller: Caller, asked: op.GetElection) -> op.ElectionState:
        link = self._link_for(caller, KeyRole.READ, asked.name)
        [(_, _, view)] = await ask_each(link, Kind.GET, [asked.name])
        values = map(metadata_fields, await election.candidates(link, asked.name))
        return op.ElectionState(
            leader=leader_of(election.leader_in(msgspec.convert(view, LockView).holders)),
            candidates=[op.Candidate(value=text, value_base64=encoded) for text, encoded in values],
        )

    async def gate(self, caller: Caller, asked: op.PassGate) -> Done:
        """Pass a gate. Raises ``TokenTooOld`` if it has accepted a higher token."""
        keep_s = max(asked.keep_ms / 1000, 1) if asked.keep_ms else None
        await pass_gate(self._link_for(caller, KeyRole.LOCKS, asked.name), asked.name, asked.token, keep_s)
        return Done()

    def _link_for(self, caller: Caller, role: KeyRole, *names: str) -> _Link:
        _check(caller, role, *names)
        return _Link(self._core_of(caller.tenant))

    def _core_for(self, caller: Caller, asked: op.RecipeAcquire, *names: str) -> ClientCore:
        """Return the client that acquires for the caller. As for ``/v1/hold``, a resumable grant does not belong to the
        client that sends releases."""
        _check(caller, KeyRole.LOCKS, *names)
        return (self._holding_core_of if asked.resumable else self._core_of)(caller.tenant)

    async def _granted(self, caller: Caller, taking: _Taking) -> op.RecipeGrant:
        grant = await self._locks.pass_on(caller, await taking.take())
        secret = self._secrets.make(caller.tenant, grant.name, grant.token) if taking.is_resumable else ""
        return op.RecipeGrant(**asdict(grant), secret=secret)

    def _receipt(self, caller: Caller, grant: op.RecipeGrant, record: Record | None) -> str:
        kind, value, ttl_ms = record or (None, 0, 0)
        receipt = Receipt(grant.name, grant.token, grant.secret, kind, value, ttl_ms)
        return self._signer.sign(caller.tenant, RECEIPT, receipt)


def _check(caller: Caller, role: KeyRole, *names: str) -> None:
    check_permission(caller.principal, role, *names)
    for name in names:
        check_name(name)


def _new_history(tenant: int) -> claims.History:
    return claims.History()
