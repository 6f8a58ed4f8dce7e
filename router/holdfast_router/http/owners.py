"""Finds out from a request's headers whose turn it takes, and in which lane it waits (:mod:`..turns`)."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from starlette.requests import empty_receive
from starlette.types import Message, Scope

from holdfast.errors import HoldfastError, Overloaded
from holdfast_common.servers.connections import origin_of
from holdfast_common.servers.proxies import TrustedProxies

from ..operations import Caller
from ..overload import WAIT_S_MAX
from ..turns import Lane, Owner
from . import responses
from .endpoints import ADMINISTER, ENDPOINTS
from .head import Request, api_key_of, may_be_retry
from .request import client_address

_PRIORITY_PATHS: Final = re.compile(
    "|".join(
        ["(GET|HEAD|OPTIONS) /(healthz|readyz)"]
        + [re.sub(r"\{\w+\}", "[^/]+", f"{each.method} {each.path}") for each in ENDPOINTS if each.priority]
    )
)


class RequestOwners:
    """``tenant_of_key`` returns the tenant of an API key, and ``signed_in`` the caller that a console cookie names.

    ``reject`` returns the error for a tenant's new work that has waited for so many seconds, or None.
    """

    def __init__(
        self,
        tenant_of_key: Callable[[str], int | None],
        signed_in: Callable[[Request], Caller],
        proxies: TrustedProxies,
        reject: Callable[[int, float], Overloaded | None],
    ) -> None:
        self._reject = reject
        self._tenant_of_key = tenant_of_key
        self._signed_in = signed_in
        self._proxies = proxies

    def owner_of(self, scope: Scope) -> Owner:
        """Return the request's tenant, or else the origin of its client, which a trusted proxy may have named."""
        request = Request(scope, empty_receive, {})
        try:
            if request.has_header(b"authorization") or not request.has_header(b"cookie"):
                tenant = self._tenant_of_key(api_key_of(request))
            else:
                tenant = self._signed_in(request).tenant
        except HoldfastError:
            tenant = None
        return origin_of(client_address(scope, self._proxies)) if tenant is None else tenant

    def lane_of(self, scope: Scope) -> Lane:
        return Lane.PRIORITY if _PRIORITY_PATHS.fullmatch(f"{scope['method']} {scope['path']}") else Lane.NEW

    def rejection(self, scope: Scope, tenant: int, waited_s: float) -> Message | None:
        path: str = scope["path"]
        headers: list[tuple[bytes, bytes]] = scope["headers"]
        if waited_s < WAIT_S_MAX or not path.startswith("/v1/") or path == ADMINISTER.path:
            return None
        # Only the application adds the headers of CORS, and knows whether a retry's result is stored.
        if may_be_retry(headers) or any(name == b"origin" for name, _ in headers):
            return None
        error = self._reject(tenant, waited_s)
        return None if error is None else _rejection(str(error), error.retry_after_ms)


@lru_cache(128)
def _rejection(text: str, retry_after_ms: int) -> Message:
    return responses.from_error(Overloaded(text, retry_after_ms)).message()
