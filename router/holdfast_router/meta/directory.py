"""The router's copy of the meta group's state: tenants, API keys, nodes, groups and the slot table.

Only messages of the meta group's leader keep it fresh. After ``silence_s`` without one, a key may have been revoked
unnoticed. So the router admits no new callers and no new locks then; operations that holders need go on.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Mapping

import msgspec

from holdfast.protocol.errors import (
    Forbidden,
    HoldfastError,
    NotFound,
    OutcomeUnknown,
    Throttled,
    Unauthenticated,
    Unavailable,
)
from holdfast.protocol.keys import DIGEST_BYTES, SALT_BYTES, SECRET_CHARS, is_secret_of, split_key
from holdfast.protocol.limits import FAILED_LOGINS_BURST, META_SILENCE_S
from holdfast.protocol.messages import Beat, MetaDelta, MetaRecord
from holdfast.protocol.tenants import OPERATOR, ApiKey, KeyRole, Principal, Quotas, Tenant, TenantState
from holdfast.servers.connections import FailedLogins

from ..admission.meters import Meters

replace = msgspec.structs.replace

_NOBODY = ApiKey("", "", KeyRole.READ, "", bytes(SALT_BYTES), bytes(DIGEST_BYTES), 0)
_NOTHING = Quotas(0, 0, 0, 0, 0, 0, 0, 0, 0)
_NO_SECRET = "-" * SECRET_CHARS

Gone = Mapping[str, HoldfastError]
"""Ids of keys that are no longer valid, and the reason."""

log = logging.getLogger("holdfast.router")


class _QuotasOfAll(dict[int, Quotas]):
    """A tenant that was deleted may do nothing."""

    def __missing__(self, number: int) -> Quotas:
        return _NOTHING


class Directory:
    def __init__(self, clock: Callable[[], float], silence_s: float = META_SILENCE_S) -> None:
        """``clock``: seconds, monotonic."""
        self._clock = clock
        self.silence_s = silence_s
        self.fresh_until = -math.inf
        """On ``clock``, unless the meta group is heard before."""
        self.record: MetaRecord | None = None
        """All but the tenants."""
        self.routers = 1
        """Routers alive, this one included, as the meta group's leader counts them."""
        self.tenants: dict[int, Tenant] = {}
        self.quotas = _QuotasOfAll()
        """By tenant; the same object for as long as the tenant does not change."""
        self.meters = Meters(clock)
        self._by_id: dict[str, Tenant] = {}
        self._keys: dict[str, tuple[Tenant, ApiKey]] = {}
        self._failed_logins = FailedLogins(clock)
        self._on_gone: list[Callable[[Gone], None]] = []
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    # What the watch says.

    def adopt(self, record: MetaRecord) -> bool:
        """Take a whole record. Returns whether it is newer than the present one."""
        if self.record is not None and record.version <= self.record.version:
            return False
        before = self.tenants
        changed = [tenant for tenant in record.tenants if before.get(tenant.number) != tenant]
        deleted = before.keys() - {tenant.number for tenant in record.tenants}
        self._put(replace(record, tenants=()), changed, deleted)
        return True

    def follow(self, delta: MetaDelta) -> bool:
        if self.record is None or not delta.base <= self.record.version < delta.version:
            return False
        said = {"nodes": delta.nodes, "groups": delta.groups, "table": delta.table}
        others = {name: value for name, value in said.items() if value is not None}
        self._put(replace(self.record, version=delta.version, **others), delta.changed, delta.deleted)
        return True

    def beat(self, beat: Beat) -> None:
        if self.record is not None and self.record.version >= beat.version:
            self.fresh_until = self._clock() + self.silence_s
            self.routers = max(beat.routers, 1)

    def _put(self, record: MetaRecord, changed: Collection[Tenant], deleted: Collection[int]) -> None:
        """Looks only at what has changed, because there may be many tenants."""
        self.record = record
        before: list[tuple[Tenant, ApiKey]] = []
        for number in (*deleted, *(tenant.number for tenant in changed)):
            known = self.tenants.pop(number, None)
            if known is not None:
                del self.quotas[number]
                del self._by_id[known.id]
                for key in known.keys:
                    del self._keys[key.id]
                    before.append((known, key))
        for tenant in changed:
            self.tenants[tenant.number] = self._by_id[tenant.id] = tenant
            self.quotas[tenant.number] = tenant.quotas
            self._keys.update((key.id, (tenant, key)) for key in tenant.keys)
        gone = {key.id: error for tenant, key in before if (error := self._why_gone(tenant, key)) is not None}
        for version, waiting in [entry for entry in self._waiting if entry[0] <= record.version]:
            self._waiting.remove((version, waiting))
            if not waiting.done():
                waiting.set_result(None)
        if gone:
            for listener in self._on_gone:
                listener(gone)

    def _why_gone(self, tenant: Tenant, key: ApiKey) -> HoldfastError | None:
        now = self._keys.get(key.id)
        if now is None or now[1] != key:
            return Unauthenticated("this API key was revoked")
        if now[0].state != TenantState.ACTIVE and tenant.state == TenantState.ACTIVE:
            return _suspended(now[0])
        return None

    def on_gone(self, listener: Callable[[Gone], None]) -> None:
        """``listener`` is called at once when keys are revoked, or their tenant is suspended or deleted: it has to
        close their connections."""
        self._on_gone.append(listener)

    async def reached(self, version: int, wait_s: float) -> None:
        """Wait until this version has arrived here. Raises :class:`OutcomeUnknown` when it does not in time."""
        if self.record is not None and self.record.version >= version:
            return
        entry = (version, asyncio.get_running_loop().create_future())
        self._waiting.append(entry)
        try:
            async with asyncio.timeout(wait_s):
                await entry[1]
        except TimeoutError:
            raise OutcomeUnknown(
                "the change was made, but this router has not heard of it yet: check it again"
            ) from None
        finally:
            if entry in self._waiting:
                self._waiting.remove(entry)

    # What others ask.

    @property
    def fresh_for_s(self) -> float:
        """Seconds, unless the meta group is heard before."""
        return max(self.fresh_until - self._clock(), 0.0)

    @property
    def is_fresh(self) -> bool:
        return self._clock() < self.fresh_until

    def check_fresh(self) -> None:
        """Raises :class:`Unavailable` when nothing new may be admitted."""
        if not self.is_fresh:
            raise Unavailable("this router has lost the meta group and admits nothing new: try another one")

    def named(self, text: str) -> Tenant | None:
        """By the id that people use."""
        return self._by_id.get(text)

    def key(self, number: str) -> tuple[Tenant, ApiKey] | None:
        return self._keys.get(number)

    def authenticate(self, text: str, address: str = "") -> Principal:
        """Whose key this is. Raises :class:`Unauthenticated`; :class:`Forbidden` when its tenant is suspended;
        :class:`Throttled` when too many wrong ones came from ``address`` (empty for a caller that was let in before);
        :class:`Unavailable` while this router knows no keys.

        An unknown or malformed key takes as long as a known one, so that nobody can time which ids exist. A valid key
        is never refused because others sent wrong ones from the same address: over HTTP and gRPC each renewal shows its
        key, and strangers behind the same proxy must not cost anybody a lock.
        """
        self._check_known()
        parts = split_key(text)
        number, secret = parts if parts is not None else ("", _NO_SECRET)
        found = self._keys.get(number)
        right = is_secret_of(found[1] if found is not None else _NOBODY, secret)
        if found is None or not right:
            if address:
                self._note_failure(address)
            raise Unauthenticated("this API key is unknown: set HOLDFAST_API_KEY to a key of this cluster")
        principal = self.principal(number)
        if address:
            self.meters.use(principal, address)
        return principal

    def principal(self, number: str) -> Principal:
        """Of the key with this id, for callers who have proved before that they have it. Raises
        :class:`Unauthenticated`, :class:`Forbidden`; :class:`Unavailable` while this router knows no keys."""
        self._check_known()
        found = self._keys.get(number)
        if found is None:
            raise Unauthenticated("this API key was revoked")
        tenant, key = found
        if tenant.state != TenantState.ACTIVE:
            raise _suspended(tenant)
        return Principal(tenant.number, key.id, KeyRole(key.role), key.prefix)

    def visible(self, home: int, text: str) -> Tenant:
        """The tenant that a caller of ``home`` means; empty for its own. Nobody but the operator learns which others
        there are. Raises :class:`NotFound`."""
        tenant = self._by_id.get(text) if text else self.tenants.get(home)
        if tenant is None or home not in (OPERATOR, tenant.number):
            raise NotFound(f"there is no tenant {text!r}")
        return tenant

    def _check_known(self) -> None:
        if self.record is None:
            raise Unavailable("this router has not reached the meta group yet: try another one")

    def _note_failure(self, address: str) -> None:
        """Raises :class:`Throttled` when there were too many."""
        wait_ms = math.ceil(self._failed_logins.wait_s(address) * 1000)
        if wait_ms:
            told = f"too many wrong API keys came from this address: try again in {wait_ms} ms"
            raise Throttled(told, wait_ms, "failed_logins", FAILED_LOGINS_BURST)
        self._failed_logins.failed(address)


def _suspended(tenant: Tenant) -> Forbidden:
    return Forbidden(f"tenant {tenant.id} is suspended: ask the operator of this cluster")


class MetaWatchdog:
    """Logs once when the meta group has been silent for too long, and once when it is heard again."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._loop = asyncio.get_running_loop()
        self._silent = False
        # Also when nothing is heard from the beginning.
        self._timer: asyncio.TimerHandle | None = self._loop.call_later(directory.silence_s, self._check_silence)

    def heard(self) -> None:
        """The meta group's leader has spoken, whatever it said."""
        if not self._directory.is_fresh:
            return
        if self._silent:
            self._silent = False
            log.info("the meta group is heard again: callers are admitted")
        if self._timer is None:
            self._arm()

    def _arm(self) -> None:
        self._timer = self._loop.call_later(self._directory.fresh_for_s, self._check_silence)

    def _check_silence(self) -> None:
        self._timer = None
        if self._directory.is_fresh:
            self._arm()
        elif not self._silent:
            self._silent = True
            log.warning("the meta group is silent: nothing new is admitted until it is heard")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
