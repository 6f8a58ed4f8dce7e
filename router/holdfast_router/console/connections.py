"""Lists the SDK and Redis connections and the recent HTTP and gRPC callers of all routers for the console."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from time import monotonic
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from holdfast_common.protocol.limits import LIST_PAGE_MAX
from holdfast_common.protocol.process_info import unpack_process
from holdfast_common.protocol.tenants import OPERATOR, KeyRole, Principal, Tenant
from holdfast_common.protocol.version import split_software

from ..operations.recent_callers import RecentCallers
from ..operations.requests import BaseRequest
from ..peers import Query
from ..sdk.connection import ClientConnection
from .routers import Coverage, Routers


class ConnectionQuery(BaseRequest, frozen=True, kw_only=True):
    tenant: str = ""
    """The tenant id. If it is empty, the operator sees all tenants and other callers see their own."""
    text: Annotated[str, Meta(max_length=256)] = ""
    """A part of the address, the key's id or name, the protocol, the client, its version or the router's name.
    A search of all tenants also covers their ids and display names."""
    sort: Literal[
        "address", "tenant", "key_name", "protocol", "client", "router", "age_ms", "received", "in_flight"
    ] = "age_ms"
    descending: bool = False
    limit: Annotated[int, Meta(ge=1, le=LIST_PAGE_MAX)] = 100


class ConnectionView(Struct, frozen=True):
    address: str
    tenant: str
    key: str
    key_name: str
    protocol: str
    client: str
    """The process as the client describes it, or else the name of its software."""
    router: str
    age_ms: int
    received: int
    """The number of messages or requests that the client has sent."""
    in_flight: int
    paused: bool
    """Whether the router has stopped reading from the connection."""
    version: str = ""
    """The version of an SDK or agent, which is empty for other clients."""
    idle_ms: int | None = None
    """The time since the last request began, or None for an SDK or agent."""


class ConnectionList(Struct, frozen=True):
    connections: list[ConnectionView]
    total: int
    """The number of matching connections, including those beyond the limit."""
    coverage: Coverage


class _Search(Struct, frozen=True):
    query: ConnectionQuery
    tenant: int | None
    key: str
    """The only key whose connections the caller may see, or empty."""
    operator: bool


class _SearchResult(Struct, frozen=True):
    connections: list[ConnectionView]
    total: int
    looked_at: int


_SEARCH: Final = Query("console.connections", _Search, _SearchResult)
_SEARCH_FIELDS: Final = attrgetter("address", "key", "key_name", "protocol", "client", "version", "router")


class ClusterConnections:
    """Searches the connections of all routers, and responds to the searches of the others."""

    def __init__(
        self,
        routers: Routers,
        callers: Callable[[], Iterable[ClientConnection]],
        recent: RecentCallers,
        tenants: Callable[[], Mapping[int, Tenant]],
    ) -> None:
        self._routers = routers
        self._callers = callers
        self._recent_callers = recent
        self._tenants = tenants
        routers.peers.serve(_SEARCH, self._search_local)

    async def search(self, query: ConnectionQuery, tenant: int | None, viewer: Principal) -> ConnectionList:
        """Return the first matching connections of a tenant, or of all tenants if ``tenant`` is None.

        As with the usage of keys, only an administrator of the whole tenant sees the addresses of other keys.
        """
        operator = viewer.tenant == OPERATOR
        key = "" if operator or (viewer.role == KeyRole.ADMIN and not viewer.prefix) else viewer.key
        gathered = await self._routers.peers.gather(_SEARCH, _Search(query, tenant, key, operator))
        results = gathered.responses.values()
        self._routers.charge_rows(viewer.tenant, max(each.looked_at for each in results))
        views = [view for each in results for view in each.connections]
        total, coverage = sum(each.total for each in results), self._routers.coverage(gathered, operator)
        return ConnectionList(_sort_and_limit(views, query), total, coverage)

    def _search_local(self, search: _Search) -> _SearchResult:
        text, views = search.query.text.casefold(), list(self._views(search))
        tenants = self._tenants().values() if text and search.tenant is None else ()
        named = {tenant.id for tenant in tenants if text in f"{tenant.id}\n{tenant.display}".casefold()}
        matches = [view for view in views if view.tenant in named or text in "\n".join(_SEARCH_FIELDS(view)).casefold()]
        return _SearchResult(_sort_and_limit(matches, search.query), len(matches), len(views))

    def _views(self, search: _Search) -> Iterator[ConnectionView]:
        tenants, router = self._tenants(), self._routers.own_name(search.operator)
        key_names: dict[str, str] = {}

        def owner(principal: Principal | None) -> tuple[str, str, str] | None:
            """Return the tenant id and the key's id and name, or None if the search does not cover this key."""
            if (
                principal is None
                or search.tenant not in (None, principal.tenant)
                or search.key not in ("", principal.key)
            ):
                return None
            if (tenant := tenants.get(principal.tenant)) is None:
                return None
            if principal.key not in key_names:
                key_names.update({key.id: key.name for key in tenant.keys})
            return tenant.id, principal.key, key_names.setdefault(principal.key, "")

        now_s, now_ms = monotonic(), self._recent_callers.now_ms()
        for sdk in self._callers():
            if names := owner(sdk.principal):
                software, version = split_software(sdk.agent)
                yield ConnectionView(
                    sdk.connection.peer, *names, "SDK", str(unpack_process(sdk.process) or software), router,
                    int(1000 * (now_s - sdk.connected_at_s)), sdk.connection.received, sdk.outstanding, sdk.paused,
                    version,
                )  # fmt: skip
        for caller in self._recent_callers.listed(now_ms):
            if names := owner(caller.principal):
                yield ConnectionView(
                    caller.address, *names, caller.protocol, str(unpack_process(caller.process) or ""), router,
                    int(now_ms - caller.since_ms), caller.received, caller.in_flight, paused=False, version="",
                    idle_ms=int(now_ms - caller.last_request_ms),
                )  # fmt: skip


def _sort_and_limit(views: list[ConnectionView], query: ConnectionQuery) -> list[ConnectionView]:
    return sorted(views, key=attrgetter(query.sort, "address"), reverse=query.descending)[: query.limit]
