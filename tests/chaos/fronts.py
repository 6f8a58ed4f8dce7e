"""Locks held without the SDK: by ``POST /v1/hold`` in both modes, and through a session that ``Attach`` keeps alive.

Each object offers the few members of ``holdfast.Lock`` that the recorder uses. Every failure is ``Unavailable``, which
leaves the outcome open.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any, Final, Self

import grpc
import httpx
import redis

from holdfast.errors import Unavailable
from holdfast.v1 import locks_pb2, locks_pb2_grpc, sessions_pb2, sessions_pb2_grpc

from .events import now
from .recorder import Wish

ANSWER_S: Final = 4.0
AGAIN_S: Final = 0.05
LATE_S: Final = 0.25
"""A hold that ends with its connection assumes that events arrive at once. On a busy machine they may be this late."""
_FAILURES: Final = (httpx.HTTPError, grpc.aio.AioRpcError, redis.RedisError, asyncio.InvalidStateError, TimeoutError)


class FrontLock:
    def __init__(self, wish: Wish) -> None:
        self.name = wish.name
        self.token = 0
        self.id = ""
        self.ends_with_process = False
        self._wish = wish
        self._until = 0.0
        self._granted = asyncio.Event()
        self._keeping: asyncio.Task[None]

    def remaining(self) -> float:
        return max(self._until - now(), 0.0)

    async def acquire(self, metadata: str) -> Self:
        self._keeping = asyncio.create_task(self._run(metadata))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout((self._wish.wait or 0.0) + ANSWER_S):
                await self._granted.wait()
        if not self.token:
            await self._hang_up()
            raise Unavailable(f"{self.name!r} was not granted")
        return self

    async def release(self) -> None:
        await self._hang_up()
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._release()
        except _FAILURES as error:
            raise Unavailable(f"{self.name!r} may not be released: {error!r}") from None

    async def _hang_up(self) -> None:
        self._keeping.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._keeping

    async def _run(self, metadata: str) -> None:
        with contextlib.suppress(*_FAILURES):
            await self._hold(metadata)
        self._granted.set()

    async def _hold(self, metadata: str) -> None:
        """Acquire the lock, set ``_granted``, and extend ``_until`` for as long as possible."""
        raise NotImplementedError

    async def _release(self) -> None:
        raise NotImplementedError


class HttpLock(FrontLock):
    """A lock held over HTTP. The holder relies on it until the last deadline, even after the ``lost`` event."""

    def __init__(self, wish: Wish, http: httpx.AsyncClient, *, resumable: bool) -> None:
        super().__init__(wish)
        self.ends_with_process = not resumable
        self._http = http
        self._secret = ""
        self._looked_at = now()
        self._was_stopped = False

    def remaining(self) -> float:
        self._was_stopped |= bool(self.token) and now() - self._looked_at > LATE_S
        self._looked_at = now()
        return super().remaining()

    async def _hold(self, metadata: str) -> None:
        ttl = {"ttl_ms": int(self._wish.ttl * 1000)}
        fields = {"name": self.name, "wait_ms": int((self._wish.wait or 0.0) * 1000), "metadata": metadata, **ttl}
        is_lost = await self._follow("/v1/hold", fields if self.ends_with_process else {**fields, "resumable": True})
        while self._secret and not is_lost:
            await asyncio.sleep(AGAIN_S)
            is_lost = await self._follow("/v1/hold/resume", {"lock_id": self.id, "secret": self._secret, **ttl})

    async def _follow(self, path: str, fields: dict[str, Any]) -> bool:
        """Read one stream to its end. Return whether the lock was lost."""
        sent, is_lost = now(), False
        with contextlib.suppress(httpx.HTTPError):
            async with self._http.stream("POST", path, json=fields) as response:
                async for event, data in _events(response):
                    if event == "granted":
                        self.token, self.id, self._secret = data["token"], data["lock_id"], data.get("secret", "")
                        self._granted.set()
                    if event in ("granted", "kept"):
                        self._extend(sent, data["expires_in_ms"] / 1000, is_first=event == "granted")
                    is_lost |= event == "lost" and data["reason"] != "left"
        return is_lost

    def _extend(self, sent: float, expires_in_s: float, *, is_first: bool) -> None:
        """Extend the deadline.

        For a hold that ends with its connection, count from the event's arrival, unless this process may have been
        paused.
        """
        if is_first:
            self._was_stopped, self._looked_at = now() - sent > LATE_S, now()
        self.remaining()
        since = sent if self._secret or self._was_stopped else max(sent, self._looked_at - 2 * LATE_S)
        self._until = max(self._until, since + expires_in_s)

    async def _release(self) -> None:
        if not self._secret:
            raise Unavailable("a hang-up gets no response")
        response = await self._http.post("/v1/release", json={"lock_id": self.id, "secret": self._secret})
        response.raise_for_status()


async def _events(response: httpx.Response) -> AsyncIterator[tuple[str, dict[str, Any]]]:
    event = ""
    async for line in response.aiter_lines():
        if line.startswith("event: "):
            event = line.removeprefix("event: ")
        elif line.startswith("data: "):
            yield event, json.loads(line.removeprefix("data: "))


class AttachedLock(FrontLock):
    """A lock that is held by its own session, which ``Attach`` keeps alive."""

    def __init__(self, wish: Wish, channel: grpc.aio.Channel, api_key: str) -> None:
        super().__init__(wish)
        self._locks = locks_pb2_grpc.LockServiceStub(channel)
        self._sessions = sessions_pb2_grpc.SessionServiceStub(channel)
        self._key = (("authorization", f"Bearer {api_key}"),)
        self._session = ""

    async def _hold(self, metadata: str) -> None:
        ttl, wait = timedelta(seconds=self._wish.ttl), timedelta(seconds=self._wish.wait or 0.0)
        self._session = (await self._sessions.Create(sessions_pb2.CreateRequest(ttl=ttl), metadata=self._key)).session
        request = locks_pb2.AcquireRequest(name=self.name, session=self._session, wait=wait, metadata=metadata)
        sent = now()
        grant = (await self._locks.Acquire(request, metadata=self._key)).grant
        self.token, self.id, self._until = grant.token, grant.lock_id, sent + _seconds(grant.expires_in)
        self._granted.set()
        while True:
            with contextlib.suppress(*_FAILURES):
                if await self._attach():
                    return
            await asyncio.sleep(AGAIN_S)

    async def _attach(self) -> bool:
        """Read one stream to its end. Return whether the lock was lost."""
        sent, stream = now(), self._sessions.Attach(metadata=self._key)
        try:
            await stream.write(sessions_pb2.AttachRequest(session=self._session))
            async for response in stream:
                is_unlisted = response.more_lost and response.HasField("held") and not response.held.locks
                if response.lost or is_unlisted:
                    return True
                self._until = max(self._until, sent + _seconds(response.expires_in))
        finally:
            stream.cancel()
        return False

    async def _release(self) -> None:
        await self._sessions.End(sessions_pb2.EndRequest(session=self._session), metadata=self._key)


def _seconds(duration: Any) -> float:
    return float(duration.ToMilliseconds()) / 1000
