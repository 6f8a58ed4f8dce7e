"""Holders that load and save checkpoints, through the SDK, beside an agent or over HTTP.

``checkpoint_log.py`` checks their results. An error ends only one action, so that the step goes on as it would have.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterable
from itertools import count
from typing import TYPE_CHECKING
from urllib.parse import quote

import holdfast
from holdfast._steps import checkpoint
from holdfast._steps.base import StepTransport
from tests.simulation.checkpoint_log import HONEST, Save
from tests.simulation.lines import Call, Fields, Http, NoAnswer, Refused, ask
from tests.simulation.processes import TIMEOUT_S, ClientMachine

if TYPE_CHECKING:
    from tests.simulation.watch import Ask, Watch

PATIENCES_S = (0.0, 0.001, 0.003, 0.02)
"""The times after which an impatient holder cancels its save."""
AHEAD = (0, 1, 1, 5)
"""The amounts by which a second user's sequence number may exceed the holder's count."""
LOSSES = (holdfast.LockLost, holdfast.NotHeld)
FAILURES = (holdfast.OutcomeUnknown, holdfast.Overloaded, holdfast.QuotaExceeded, holdfast.Unavailable)
FAILURE_CODES = {"conflict", "lock-lost", "outcome-unknown", "overloaded", "quota-exceeded", "unavailable"}


class _User:
    """A user of one grant. Each of ``checkpoint_plans.ACTIONS`` is a method."""

    def __init__(self, watch: Watch, machine: ClientMachine, name: str, token: int, *, is_exclusive: bool) -> None:
        self._watch, self._log, self._machine = watch, watch.checkpoints, machine
        self._name, self._token, self._is_exclusive = name, token, is_exclusive
        self._who = f"{type(self).__name__} on {machine.host}"
        self._chance = watch.world.stream(f"{self._who} of {name} with token {token}")

    async def act(self, actions: Iterable[str]) -> None:
        for action in actions:
            await getattr(self, action)()

    async def load(self) -> None:
        raise NotImplementedError

    async def _save(self, save: Save) -> None:
        raise NotImplementedError

    def _begin(self, *, is_empty: bool = False) -> Save:
        return self._log.begin_save(self._name, self._token, self._who, is_empty=is_empty)

    async def save(self) -> None:
        await self._save(self._begin())

    async def delete(self) -> None:
        await self._save(self._begin(is_empty=True))

    async def save_together(self) -> None:
        saves = [self._begin(), self._begin(is_empty=self._chance.random() < 0.3), self._begin()]
        await asyncio.gather(*map(self._save, saves))
        if all(save.has_effect for save in saves):
            self._reached("concurrent saves acknowledged")

    async def save_in_two_tasks(self) -> None:
        """Save repeatedly from two tasks, so that one save begins while another is on its way."""

        async def repeat(delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            await self.act(["save"] * 5)

        await asyncio.gather(repeat(0), repeat(self._chance.uniform(0, 0.005)))

    async def save_impatiently(self) -> None:
        """Give up a save, and make the next one at once."""
        try:
            async with asyncio.timeout(self._chance.choice(PATIENCES_S)):
                await self.save()
        except TimeoutError:
            self._reached("save cancelled")
        await self._save(self._begin(is_empty=self._chance.random() < 0.3))

    def _acknowledged(self, save: Save, how: str) -> None:
        self._log.acknowledged(save)
        self._reached(f"checkpoint saved {how}")
        if not self._is_exclusive:
            self._watch.violate("only an exclusive holder saves", str(save))

    def _check_refusal(self, save: Save, *, blames_level: bool) -> None:
        """Check an error that blames either the cluster's level or the lock's mode."""
        self._reached("save refused below its level" if blames_level else "save of a shared lock refused")
        if self._is_exclusive and not (blames_level and save.has_met_old_level):
            self._watch.violate(HONEST, f"{save} was refused for its {'level' if blames_level else 'arguments'}")

    def _reached(self, state: str) -> None:
        self._watch.world.count(f"state: {state}")


class HttpUser(_User):
    def __init__(self, watch: Watch, machine: ClientMachine, name: str, token: int, *, is_exclusive: bool) -> None:
        super().__init__(watch, machine, name, token, is_exclusive=is_exclusive)
        self._front = Http(machine.key)
        self.sequences = count(1)

    async def _request(self, path: str, fields: Fields, method: str) -> Fields:
        host = self._chance.choice(self._machine.routers).host
        try:
            async with asyncio.timeout(TIMEOUT_S):
                came = await ask(Call(), host, self._front.port, self._front.request(path, fields, "", method))
        except TimeoutError:
            raise NoAnswer from None
        return self._front.answer(path, came)

    def _check_code(self, refused: Refused) -> None:
        self._watch.world.count(f"outcome: {refused.code}")
        if refused.code not in FAILURE_CODES:
            self._watch.violate("only what is wrong is refused", f"{self._who}, for {self._name}: {refused.code}")

    async def load(self) -> None:
        self._watch.call()
        since = self._log.begin_read(self._name)
        try:
            saved = (await self._request(f"locks/{quote(self._name, safe='')}", {}, "GET"))["checkpoint"]
        except Refused as refused:
            self._check_code(refused)
        except NoAnswer:
            self._watch.world.count("outcome: no answer")
        else:
            self._log.check_read(self._name, since, *((saved["data"].encode(), saved["token"]) if saved else (b"", 0)))

    async def _save(self, save: Save) -> None:
        """Send a save, and once more with the same number if it gets no response."""
        fields = {"name": save.name, "token": save.token, "sequence": next(self.sequences), "data": save.data.decode()}
        for is_first in (True, False):
            try:
                await self._request("checkpoint", fields, "POST")
            except NoAnswer:
                self._reached("save of unknown outcome")
                continue
            except Refused as refused:
                if refused.definite and is_first:
                    self._log.rejected(save)
                if refused.code in ("invalid-argument", "level-too-low"):
                    self._check_refusal(save, blames_level=refused.code == "level-too-low")
                else:
                    self._check_code(refused)
            else:
                self._acknowledged(save, "over HTTP")
            return

    async def save_beside_another(self) -> None:
        """Save alone, because an HTTP client cannot learn the numbers of another user."""
        await self.save()


class SdkUser(_User):
    _how = "through the SDK"

    def __init__(self, watch: Watch, machine: ClientMachine, lock: holdfast.Lock, *, is_exclusive: bool = True) -> None:
        super().__init__(watch, machine, lock._grant.hold.name, lock._grant.hold.token, is_exclusive=is_exclusive)
        self._lock = lock
        self._second = HttpUser(watch, machine, self._name, self._token, is_exclusive=is_exclusive)
        self._second_sequence = 0

    def _call_load(self) -> Awaitable[bytes]:
        return self._lock.load_checkpoint()

    def _call_save(self, data: bytes) -> Awaitable[None]:
        return self._lock.save_checkpoint(data)

    async def load(self) -> None:
        self._watch.call()
        since = self._log.begin_read(self._name)
        with contextlib.suppress(*LOSSES, *FAILURES):
            self._log.check_load(self._name, since, await self._call_load(), self._token)

    async def _save(self, save: Save) -> None:
        try:
            await self._call_save(save.data)
        except (holdfast.InvalidArgument, holdfast.VersionMismatch) as error:
            self._log.rejected(save)
            self._check_refusal(save, blames_level=isinstance(error, holdfast.VersionMismatch))
        except (*LOSSES, *FAILURES) as error:
            self._watch.world.count(f"outcome: {type(error).__name__}")
            if error.definite or isinstance(error, LOSSES):
                self._log.rejected(save)
            else:
                self._reached("save of unknown outcome")
        else:
            self._acknowledged(save, self._how)

    async def save_beside_another(self) -> None:
        """Let a command that has the token save over HTTP, before the holder's saves or during them."""
        self._second_sequence = max(self._second_sequence + 1, self._lock._grant.last_save + self._chance.choice(AHEAD))
        self._second.sequences = count(self._second_sequence)
        if self._chance.random() < 0.5:
            await self._second.save()
            await self.save_together()
        else:
            await asyncio.gather(self._second.save(), self.save_together())
        self._reached("token used by two savers")


class AgentUser(SdkUser):
    """The holder of a lock that an agent keeps. Like ``holdfast.sync``, it uses a second transport for checkpoints."""

    _how = "beside an agent"

    def __init__(self, watch: Watch, machine: ClientMachine, ask: Ask, transport: StepTransport) -> None:
        super().__init__(watch, machine, ask.lock, is_exclusive=ask.terms.mode == "exclusive")
        self._transport = transport

    def _call_load(self) -> Awaitable[bytes]:
        return checkpoint.load(self._transport, self._lock._checkpoint_grant().hold.name)

    async def _call_save(self, data: bytes) -> None:
        grant = self._lock._checkpoint_grant()
        if self._watch.delegated.get(self._name, [None])[-1] is not None:
            self._reached("save under a delegated hold")
        if loss := await grant.save_checkpoint(self._transport, data):
            await grant.fail_save(loss)
