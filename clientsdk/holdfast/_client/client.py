"""The client: where locks, sessions and inspection come from."""

from __future__ import annotations

import socket
import ssl
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from contextlib import nullcontext
from dataclasses import replace
from datetime import tzinfo
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar, cast

import msgspec

from holdfast._client.factories import new_claim, new_lock, new_lock_set, new_once, new_semaphore, new_steal
from holdfast._client.info import LockInfo, SessionInfo, lock_info, session_info
from holdfast._client.lock import Lock, Semaphore
from holdfast._client.negative_cache import NegativeCache
from holdfast._client.recipes import claims
from holdfast._client.recipes.claims import Claim
from holdfast._client.recipes.election import Election, Terms, step_down
from holdfast._client.recipes.gate import GATE_KEPT, pass_gate
from holdfast._client.recipes.lock_set import Contended, LockSet
from holdfast._client.recipes.once import Once
from holdfast._client.session import Session
from holdfast._client.watch import Watching
from holdfast._transport.aio import Link
from holdfast._transport.base import Connector
from holdfast._transport.origins import Origin, Way
from holdfast._transport.reporting import add_reporter, check_telemetry
from holdfast._transport.url import service_of, warn_of_unknown_variables
from holdfast._util.arguments import (
    Seconds,
    metadata_of,
    prefix_of,
    reason_of,
    timeout_s_of,
    token_of,
    ttl_ms_of,
    whole_of,
)
from holdfast._util.wait_for_release import until_let_go
from holdfast.core.lease import GroupClient
from holdfast.core.lock import Hold
from holdfast.core.refusals import refusal
from holdfast.core.runtime import fail
from holdfast.errors import HoldfastError, InvalidArgument, LockTimeout, NotHeld, Unavailable, after_a_change
from holdfast.protocol.frames import Kind, LockPage, LockView, Options, Reason, SessionPage, Status
from holdfast.protocol.limits import LIST_PAGE_MAX
from holdfast.protocol.lockid import parse_lock_id
from holdfast.protocol.names import check_name

if TYPE_CHECKING:
    from holdfast.otel import Telemetry

T = TypeVar("T")


class Client:
    """One process's way to the service. Belongs to the event loop that opened it, and to the process: a forked child's
    copy is closed and holds nothing."""

    def __init__(self, link: Connector) -> None:
        self._link = link
        self._core = link.core
        self._negative_cache = NegativeCache(link.core)
        self._claimed = claims.History()
        self._terms: Terms = {}
        self._contended: Contended = {}

    # Life.

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Give back what is held and disconnect. What the service cannot be told within a second runs out by itself."""
        try:
            await step_down(self._link, self._terms)
        finally:
            await self._link.close()

    @property
    def connected(self) -> bool:
        """Whether there is a connection to a router now. Calls wait for the next one, within ``timeout``."""
        return self._core.connected

    def on_connection(self, callback: Callable[[bool], object]) -> None:
        """Call ``callback(connected)`` in the event loop whenever a connection is had or lost."""
        self._link.listen(callback)

    @property
    def closed(self) -> bool:
        return self._core.closed

    # Locks.

    def lock(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        reentrant: bool = False,
        renew: bool = True,
        tree: bool = False,
    ) -> Lock:
        """A lock by that name; nothing is asked of the service until it is acquired.

        ``ttl``: seconds of its lease, 0.1 to 86,400. ``wait``: seconds to queue for it, 0 to try once, None for as long
        as it takes (24 h). ``shared``: together with other shared holders. ``metadata``: up to 1 KiB, shown to whoever
        inspects. ``lock_delay``: seconds, at most 60, for which the name stays closed after this holder's lease ran
        out. ``session``: hold it under that session's lease. ``reentrant``: the session may hold it several times.
        ``renew=False``: the lease is renewed by :meth:`Lock.renew` only. ``tree``: it also conflicts with the tree
        locks above and below its name, which has a ``{tag}``.

        Raises :class:`InvalidName` or :class:`InvalidArgument`.
        """
        if session is not None:
            return session.lock(
                name, wait=wait, shared=shared, metadata=metadata, lock_delay=lock_delay, reentrant=reentrant, tree=tree
            )
        return new_lock(Lock, self._link, name, ttl, wait, shared, metadata, lock_delay, None, reentrant, renew, tree)

    async def try_lock(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        reentrant: bool = False,
        renew: bool = True,
        tree: bool = False,
    ) -> Lock | None:
        """The lock, held, or None when others hold or await it. Arguments and errors otherwise as with :meth:`lock`."""
        lock = self.lock(
            name, ttl=ttl, wait=0, shared=shared, metadata=metadata, lock_delay=lock_delay, session=session,
            reentrant=reentrant, renew=renew, tree=tree,
        )  # fmt: skip
        try:
            await lock.acquire()
        except LockTimeout:
            return None
        lock.handed_out = True
        return lock

    def semaphore(
        self,
        name: str,
        capacity: int,
        permits: int = 1,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
        session: Session | None = None,
        renew: bool = True,
    ) -> Semaphore:
        """``permits`` of a semaphore of ``capacity`` permits, at most 1,000,000. Otherwise as :meth:`lock`."""
        if session is not None:
            return session.semaphore(name, capacity, permits, wait=wait, metadata=metadata, lock_delay=lock_delay)
        return new_semaphore(
            Semaphore, self._link, name, capacity, permits, ttl, wait, metadata, lock_delay, None, renew
        )

    def session(self, *, ttl: Seconds = 30.0, metadata: bytes | str = b"") -> Session:
        """A session; it exists in the service once something is held or awaited through it."""
        return Session(self._link, ttl_ms_of(ttl), metadata_of(metadata))

    async def steal(
        self,
        name: str,
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        session: Session | None = None,
        reason: str = "",
        now: bool = False,
        renew: bool = True,
    ) -> Lock:
        """Take the lock from whoever holds it, ahead of all who wait; returns it held.

        The holder is told, with ``reason``, and the lock passes on when it has let go or when the last deadline that it
        was told has passed, so that there are never two holders. ``now=True`` does not wait for that: the one thing
        that breaks the rule of one holder, and then only the fencing token protects.
        """
        core = session.core if session is not None else None
        lock = await new_steal(Lock, self._link, name, ttl, wait, metadata, core, reason, now, renew).acquire()
        lock.handed_out = True
        return lock

    async def release(self, lock_id: str) -> None:
        """Release a grant by its LockID, from any process. Raises :class:`NotHeld` when it holds nothing any more.

        A lock object that holds it hears of it first. One of this client's ends as by its own ``release``. Another
        client's is told, and the name is free when it has let go, at its last deadline at the latest.
        """
        await self._ready()
        found = parse_lock_id(lock_id, self._core.tenant, self._core.signing_key)
        self._core.check_open()
        mine = Hold.valid_in(self._core, found.name, found.token)
        if mine:
            waiters = [self._link.waiter() for _ in mine]
            for hold, waiter in zip(mine, waiters, strict=True):
                hold.release_by_token(waiter)
            failed = None
            for waiter in waiters:
                try:
                    await waiter
                except HoldfastError as error:
                    failed = error
            if failed is not None:
                raise failed
            return
        left_ms = await self._held_call(Kind.RELEASE, found.name, found.token, None)
        link = self._link
        await until_let_go(lambda: self.check(lock_id), left_ms, pause=link.pause, within=link.within)

    async def force_release(self, name: str, *, token: int = 0, reason: str = "", now: bool = False) -> None:
        """Take the lock from its holders (from that of ``token`` alone when given), as :meth:`steal` does.

        Raises :class:`NotHeld` when nobody holds it.
        """
        check_name(name)
        token_of(token)
        options = Options(reason=reason_of(reason), now=bool(now))
        self._check(Kind.FORCE, name, options)
        mine = Hold.valid_in(self._core, name, token) if now else []
        for hold in mine:
            hold.lose(Reason.FORCED, reason)
        try:
            with after_a_change() if mine else nullcontext():
                await self._held_call(Kind.FORCE, name, token, options)
        except BaseException:
            # They are lost to their holders, so they are let go whatever became of this.
            for hold in mine:
                hold.group.release_grant(hold.name, hold.token)
            raise

    async def _held_call(self, kind: Kind, name: str, token: int, options: Options | None) -> object:
        """The detail of the answer."""
        status, _, detail = await self._link.ask(kind, name, token, options)
        if status == Status.NOT_HELD:
            raise NotHeld(f"lock {name!r} is not held{f' under token {token}' if token else ''}")
        if status != Status.OK:
            raise refusal(status, detail, name, None)
        return detail

    async def end_session(self, session_id: str, *, reason: str = "", now: bool = False) -> None:
        """End a session of any process, in every group; its locks pass on as with :meth:`steal`.

        Raises :class:`NotHeld` when there is no such session.
        """
        try:
            number = bytes.fromhex(session_id)
        except ValueError:
            number = b""
        if len(number) != 16:
            raise InvalidArgument(f"a session id is 32 hexadecimal digits, not {session_id!r}")
        mine = self._core.sessions.get(number)
        options = Options(session=number, reason=reason_of(reason), now=bool(now) or mine is not None)
        self._check(Kind.END, "", options)
        leases = mine.revoke(reason) if mine is not None else []
        try:
            with after_a_change() if mine is not None else nullcontext():
                await self._end_everywhere(session_id, options)
        except BaseException:
            # As with a lock: groups that were not reached are told until they answer.
            for group, lease in leases:
                group.end_lease(lease)
            raise

    async def _ready(self) -> None:
        """Where a program did not wait for the service at its start, its first call does."""
        if not self._core.ready:
            await self._link.ready()

    async def _end_everywhere(self, session_id: str, options: Options) -> None:
        await self._ready()
        found = False
        for group in self._core.all_groups():
            with after_a_change() if found else nullcontext():
                status, _, detail = await self._link.ask(Kind.END, "", 0, options, group)
                if status not in (Status.OK, Status.LEASE_ENDED):
                    raise refusal(status, detail, "", None)
            found = found or status == Status.OK
        if not found:
            raise NotHeld(f"there is no session {session_id}")

    # Recipes (docs/guide/recipes.md). ``ttl``, ``wait``, ``metadata`` and ``lock_delay`` are as for a lock.

    def once(
        self,
        name: str,
        *,
        every: Seconds,
        timezone: str | tzinfo | None = None,
        offset: Seconds = 0,
        tolerance: Seconds = 0,
        retry: bool = False,
        ttl: Seconds = 30.0,
        wait: Seconds | None = 0,
        metadata: bytes | str = b"",
    ) -> Once:
        """Return a block or decorator that starts a job at most once in each window of ``every`` seconds.

        For all other callers the block raises :class:`NotDue`, and the function returns None. With ``retry`` only a
        run that succeeds uses up the window. ``wait`` is how long to wait for a run that is still going on.

        Windows follow the clock of ``timezone``, by default UTC, and begin ``offset`` after midnight or the full hour.
        A call up to ``tolerance`` before a window counts for that window. If a scheduler makes the calls, pass its time
        zone and ``tolerance=30``, so that neither summer time nor an early timer skips a run.
        """
        return new_once(Once, self._link, name, every, retry, ttl, wait, metadata, timezone, offset, tolerance)

    def claim_any(
        self,
        names: Iterable[str] | None = None,
        *,
        prefix: str | None = None,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Claim:
        """A lock on any one of ``names``, or of the names offered under ``prefix``. Enter or acquire it like a lock."""
        return new_claim(Claim, self._link, names, prefix, ttl, wait, metadata, lock_delay, self._claimed)

    async def try_any(
        self,
        names: Iterable[str] | None = None,
        *,
        prefix: str | None = None,
        ttl: Seconds = 30.0,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> Claim | None:
        """As :meth:`claim_any` without waiting: the claim, held, or None when no name is free."""
        claim = self.claim_any(names, prefix=prefix, ttl=ttl, wait=0, metadata=metadata, lock_delay=lock_delay)
        try:
            claim = await claim.acquire()
        except LockTimeout:
            return None
        claim.handed_out = True
        return claim

    async def offer(self, *names: str) -> int:
        """Let claims by prefix get these names until they are done or withdrawn. Returns how many are new.

        After an error some may be offered. It is safe to offer them all again.
        """
        return await claims.offer(self._link, names)

    async def withdraw(self, *names: str) -> int:
        """End the offers of these names; their holders keep them. Returns how many were offered."""
        return await claims.withdraw(self._link, names)

    def lock_all(
        self,
        names: Iterable[str],
        *,
        ttl: Seconds = 30.0,
        wait: Seconds | None = None,
        shared: bool = False,
        metadata: bytes | str = b"",
        lock_delay: Seconds = 0.0,
    ) -> LockSet:
        """Locks on all of up to 1,024 names, or on none. Callers of this never deadlock with each other."""
        return new_lock_set(LockSet, self._link, names, ttl, wait, shared, metadata, lock_delay, self._contended)

    def election(self, name: str, *, ttl: Seconds = 10.0) -> Election:
        """The election of that name, to campaign in or to observe. ``ttl``: how long a dead leader stays leader."""
        check_name(name)
        return Election(self._link, name, ttl_ms_of(ttl), self._terms)

    async def gate(self, resource: str, token: int, *, keep: Seconds | None = GATE_KEPT) -> None:
        """Raise :class:`holdfast.fencing.TokenTooOld` if a higher token has passed the gate of ``resource``.

        The gate remembers for ``keep`` after the last pass; with None, for ever. It cannot stop a caller that is
        paused after it has passed.
        """
        await pass_gate(self._link, resource, token, keep)

    # Inspection.

    async def get(self, name: str, *, cache: bool = False) -> LockInfo:
        """Who holds the name, and how many wait.

        ``cache=True`` may answer "not held" from this process for up to a second, without being wrong about any acquire
        that has been answered: whoever wants the name waits until the cachers have let go.
        """
        check_name(name)
        if cache and await self._is_cached(name):
            return LockInfo(name, 0, 0, (), 0.0, 0)
        status, _, detail = await self._link.ask(Kind.GET, name)
        if status != Status.OK:
            raise refusal(status, detail, name, None)
        return lock_info(msgspec.convert(detail, LockView))

    async def _is_cached(self, name: str) -> bool:
        await self._ready()
        self._core.check_permission(Kind.ACQUIRE, name, None)
        if not self._negative_cache.knows(name):
            waiter = self._link.waiter()
            self._negative_cache.learn(name, waiter)
            await waiter
        return self._negative_cache.knows(name)

    async def check(self, lock: str, token: int | None = None) -> bool:
        """Whether ``token`` still holds the lock of that name; or whether a LockID, given alone, still does."""
        if token is None:
            await self._ready()
            found = parse_lock_id(lock, self._core.tenant, self._core.signing_key)
            lock, token = found.name, found.token
        check_name(lock)
        token_of(token)
        status, _, detail = await self._link.ask(Kind.CHECK, lock, token)
        if status not in (Status.OK, Status.NOT_HELD):
            raise refusal(status, detail, lock, None)
        return status == Status.OK

    async def list(self, prefix: str = "", *, page: int = LIST_PAGE_MAX) -> AsyncIterator[LockInfo]:
        """Every name under the prefix that is held, awaited, closed or marked, group by group, ``page`` at a time.

        Each page is as of its own moment: what changes in between may be missed or shown twice.
        """
        page = _page_of(page)
        prefix_of(prefix)
        await self._ready()
        for group in self._core.all_groups():
            cursor = ""
            while True:
                found = await self._page(Kind.LIST, prefix, Options(cursor=cursor, limit=page), group, LockPage)
                for view in found.locks:
                    yield lock_info(view)
                cursor = found.cursor
                if not cursor:
                    break

    def watch(self, name: str = "", *, prefix: str | None = None) -> Watching:
        """How the name looks, now and after every change, for as long as the iteration goes on.

        With ``prefix`` instead: every name under it that :meth:`list` shows, and each that changes; one that is
        free again is shown once so. What is shown is the latest: whoever is slower than the changes sees fewer of them.
        A renewal is no change, nor is time that passes. Trouble on the way is waited out, and what changed meanwhile is
        shown then.

        Raises :class:`InvalidName` or :class:`InvalidArgument`, and :class:`ClientClosed` when the client is closed,
        then and later.
        """
        if prefix is None:
            check_name(name)
        elif name:
            raise InvalidArgument("a name or a prefix is watched, not both: iterate over two watches")
        self._core.check_open()
        return Watching(self._link, name if prefix is None else prefix_of(prefix), prefix=prefix is not None)

    async def sessions(self, *, page: int = LIST_PAGE_MAX) -> AsyncIterator[SessionInfo]:
        """Every session's part in every group."""
        page = _page_of(page)
        await self._ready()
        for group in self._core.all_groups():
            cursor = ""
            while True:
                found = await self._page(Kind.SESSIONS, "", Options(cursor=cursor, limit=page), group, SessionPage)
                for view in found.sessions:
                    yield session_info(group.number, view)
                cursor = found.cursor
                if not cursor:
                    break

    async def _page(self, kind: Kind, name: str, options: Options, group: GroupClient, shape: type[T]) -> T:
        status, _, detail = await self._link.ask(kind, name, 0, options, group)
        if status != Status.OK:
            raise refusal(status, detail, name, None)
        return msgspec.convert(detail, shape)

    async def status(self) -> dict[str, Any]:
        """What the router knows of itself, of the nodes and of the groups."""
        await self._ready()
        self._core.check_open()
        waiter = self._link.waiter()
        self._core.request_status(waiter)
        late = Unavailable(f"the router did not answer within {self._core.timeout_ms / 1000:g} s")
        self._core.after(self._core.timeout_ms, partial(fail, waiter, late))
        body: bytes = await waiter
        return msgspec.msgpack.decode(body, type=dict[str, Any])

    def _check(self, kind: Kind, name: str, options: Options | None) -> None:
        self._core.check_open()
        self._core.check_permission(kind, name, options)


def _page_of(page: int) -> int:
    if not 1 <= (size := whole_of(page, "page")) <= LIST_PAGE_MAX:
        raise InvalidArgument(f"page is 1 to {LIST_PAGE_MAX}, not {page}")
    return size


class Connecting:
    """What :func:`connect` returns: ``client = await …``, or ``async with … as client``."""

    def __init__(self, link: Link, *, lazy: bool = False) -> None:
        self._link = link
        self._lazy = lazy
        self._client = Client(link)
        link.end_with(self._client)

    if not TYPE_CHECKING:  # which finds it without running the program

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"no {name!r} before the client is there: 'client = await holdfast.connect()', or 'async with "
                "holdfast.connect() as client'; without asyncio, use holdfast.sync.connect()"
            )

    async def _open(self) -> Client:
        link = cast(Link, self._link.latest())
        if link.origin is not None and link.origin.is_deferred:
            return self._client
        if self._lazy:
            link.start()
        else:
            await link.open()
        return self._client

    def __await__(self) -> Generator[Any, None, Client]:
        return self._open().__await__()

    async def __aenter__(self) -> Client:
        return await self._open()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._client.close()


def connect(
    url: str | None = None,
    api_key: str | None = None,
    *,
    timeout: Seconds = 5.0,
    tls: ssl.SSLContext | None = None,
    lazy: bool = False,
    telemetry: Telemetry | bool = True,
) -> Connecting:
    """A client of the service: ``async with connect(...) as client``, or ``client = await connect(...)``.

    ``url`` (else ``HOLDFAST_URL``) names one or more routers, ``holdfast://host:port[,host:port]``; ``holdfasts://``
    uses TLS, with ``tls`` or the system's certificates. ``api_key`` is else ``HOLDFAST_API_KEY``. Without either, the
    cluster that ``holdfast up`` runs on this machine is used. ``timeout`` is how many seconds any answer may take;
    waiting for a lock that others hold is not an answer's time. ``lazy=True`` does not wait for the service: the
    program starts without it, and calls raise what connecting else would. ``telemetry``: True reports spans and
    metrics if the program has set OpenTelemetry's global providers; a :class:`holdfast.otel.Telemetry` names others.

    Connecting raises :class:`Unavailable` when no router answers in time, :class:`Unauthenticated` for a wrong key,
    :class:`Forbidden` for that of a suspended tenant. What the key's role or name prefix does not allow raises
    :class:`Forbidden`, too, before anything is sent.
    """
    check_telemetry(telemetry)
    origin = Origin(partial(way_to_service, url, api_key, timeout, tls), timeout_s_of(timeout), telemetry)
    link = Link(*origin.way)
    add_reporter(link, telemetry)
    connecting = Connecting(link, lazy=lazy)
    origin.register(connecting._client, link)
    return connecting


def way_to_service(url: str | None, api_key: str | None, timeout: Seconds, tls: ssl.SSLContext | None) -> Way:
    """What a :class:`Connector` is made from. Says at once what is wrong with the arguments of ``connect``."""
    timeout_s = timeout_s_of(timeout)
    warn_of_unknown_variables()
    address, key, authority = service_of(url, api_key)
    if address.agent and not hasattr(socket, "AF_UNIX"):
        if not address.hosts:
            raise InvalidArgument(
                "the url names only an agent, but this system has no Unix sockets: name a router, holdfast://host:port"
            )
        address = replace(address, agent="")
    if tls is not None and not address.tls:
        raise InvalidArgument("tls was passed, but the url begins with holdfast://: it must begin with holdfasts://")
    if tls is None and authority:
        tls = ssl.create_default_context(cafile=authority)
    return address, key, timeout_s, tls
