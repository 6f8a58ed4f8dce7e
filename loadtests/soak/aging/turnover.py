"""Keep many connections open, and replace the oldest one as fast as the servers allow."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

from holdfast.admin import Admin
from holdfast.errors import HoldfastError, NotFound

from .callers import CALLERS, TTL_MS, Caller, Refused
from .tenants import AGENT_TENANTS, TENANTS, Login, Tenants
from .wire import LINGER_S, Endpoint, Wire

OPEN: Final = 1050
"""The number of connections that are open at once."""
WORKERS: Final = 48
TIMEOUT_S: Final = 30.0
SHORT_WAIT_MS: Final = 2000
USES: Final = tuple(itertools.product(CALLERS, ("hold", "wait", "watch")))
ENDINGS: Final = {"finished": 8, "closed": 4, "dropped": 4, "reset": 4, "garbled": 2, "cut off": 2, "broken": 1}
"""The weight of each way to end a connection. The servers also end those whose key is revoked."""
STRAY_RATIO: Final = 0.02
"""The number of additional connections that never log in, for each one that does."""


class _Open(NamedTuple):
    use: str
    login: Login
    caller: Caller


class Turnover:
    def __init__(self, endpoints: Mapping[str, Endpoint], tenants: Tenants, admin: Admin) -> None:
        self.served = Counter[str]()
        self.failed = Counter[str]()
        """The numbers of connections by their use, such as ``http hold``."""
        self.last_errors: dict[str, str] = {}
        self._endpoints, self._tenants, self._admin = endpoints, tenants, admin
        self._open = deque[_Open]()
        self._numbers = itertools.count()
        self._random = random.Random(0)

    async def advance(self, total: int) -> None:
        """Open connections until ``total`` have been served, or none of the remaining ones can be."""
        while (before := self.served.total()) < total:
            numbers = itertools.islice(self._numbers, total - before)
            await asyncio.gather(*(self._work(numbers) for _ in range(WORKERS)))
            if self.served.total() == before:
                return

    async def end_all(self) -> None:
        await asyncio.gather(*(self._end_oldest(keep=0) for _ in range(WORKERS)))

    async def _work(self, numbers: Iterator[int]) -> None:
        for number in numbers:
            interface, verb = USES[number % len(USES)]
            await self._begin(interface, verb, f"lock:{number}")
            await self._end_oldest(keep=OPEN)
            if self._random.random() < STRAY_RATIO:
                await self._stray(interface)

    async def _begin(self, interface: str, verb: str, name: str) -> None:
        login = self._tenants.logins[self._random.randrange(AGENT_TENANTS if interface == "agent" else TENANTS)]
        caller = CALLERS[interface](self._endpoints[interface], login.key, name)
        entry = _Open(f"{interface} {verb}", login, caller)
        async with self._attempt(entry):
            await caller.connect()
            if verb == "wait":
                await caller.wait(self._random.choice((SHORT_WAIT_MS, TTL_MS, TTL_MS, TTL_MS)))
            else:
                await (caller.hold() if verb == "hold" else caller.watch())
            self.served[entry.use] += 1
        self._open.append(entry)

    async def _end_oldest(self, keep: int) -> None:
        while len(self._open) > keep:
            entry = self._open.popleft()
            async with self._attempt(entry):
                if entry.caller.is_open:
                    await self._end(entry.caller, entry.login.tenant)
            async with self._attempt(entry):
                await entry.caller.clean_up()

    async def _end(self, caller: Caller, tenant: str) -> None:
        match self._random.choices(list(ENDINGS), list(ENDINGS.values()))[0]:
            case "finished":
                caller.finish()
            case "closed":
                caller.close()
            case "dropped":
                caller.drop()
            case "reset":
                caller.reset()
            case "garbled":
                caller.send(b"*" + b"\xff" * 16 + b"\r\n\r\n")
            case "cut off":
                caller.send(b"P")
            case "broken":  # The holder loses the lock, and the waiter gets it.
                with suppress(NotFound):
                    await self._admin.break_lock(caller.name, tenant, now=True)
        asyncio.get_running_loop().call_later(LINGER_S, caller.close)

    async def _stray(self, interface: str) -> None:
        """Open a connection that stays silent or ends in its TLS handshake, or sends nothing after the handshake."""
        endpoint = self._endpoints[interface]
        wire = Wire(self._random.choice((endpoint, Endpoint(endpoint.address))))
        async with asyncio.timeout(TIMEOUT_S):
            await wire.connect()
        if wire.endpoint.tls is None:
            wire.send(self._random.choice((b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n\r\n")))
        asyncio.get_running_loop().call_later(LINGER_S, wire.drop)

    @asynccontextmanager
    async def _attempt(self, entry: _Open) -> AsyncIterator[None]:
        """Limit the block's duration, and count its failure unless the key has been revoked."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        except (OSError, Refused, HoldfastError) as error:
            entry.caller.drop()
            if not entry.login.is_revoked:
                self.failed[entry.use] += 1
                self.last_errors[entry.use] = repr(error)
