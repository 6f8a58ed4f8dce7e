"""Console sign-in. A cookie holds the id of an API key and an expiry time, signed with a key that only routers know.

Every router in the cluster accepts the cookie without storing any state. The cookie does not contain the API key
itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from hashlib import blake2b
from typing import Final

from msgspec import Struct

from holdfast_common.protocol.errors import Forbidden, Unauthenticated
from holdfast_common.protocol.frames import DECODE_ERRORS, decoder, encode
from holdfast_common.protocol.security.signing import sign, verify_signed
from holdfast_common.protocol.tenants import Principal

from ..http.head import Request

SIGNED_IN_S: Final = 12 * 3600
"""The lifetime of a sign-in, which covers a working day."""
PATH: Final = "/console"

_PURPOSE: Final = b"console"


# Sent by position, also between releases. Only append fields, each with a default.
class _CookieContent(Struct, array_like=True, frozen=True):
    key: str
    """The id of the API key."""
    until_s: int
    """The expiry time, in Unix seconds."""


_decode: Final = decoder(_CookieContent)


class SignIn:
    """Issues and verifies sign-in cookies.

    ``authenticate`` checks an API key that was sent from an address, and ``principal`` looks up a key by its id.
    ``clock`` must return Unix time, because other routers check the expiry too.
    """

    def __init__(
        self,
        secret: str,
        authenticate: Callable[[str, str], Principal],
        principal: Callable[[str], Principal],
        clock: Callable[[], float] = time.time,
    ) -> None:
        # Use a separate key, because SDKs know the signing key of their tenant.
        self._key = blake2b(key=secret.encode()[:64], digest_size=32, person=b"holdfast console").digest()
        self._authenticate = authenticate
        self._principal = principal
        self._clock = clock
        # Browsers share cookies across the ports of a host, so each cluster needs its own cookie name.
        self._cookie_name = f"holdfast_{sign(self._key, b'cookie', b'')[:8]}"

    def start(self, api_key: str, request: Request) -> tuple[Principal, str]:
        """Authenticate an API key, and return its principal and the cookie to set. Errors from ``authenticate``
        propagate."""
        check_same_origin(request)
        principal = self._authenticate(api_key.strip(), request.address)
        content = _CookieContent(principal.key, int(self._clock()) + SIGNED_IN_S)
        return principal, self._cookie(request, sign(self._key, _PURPOSE, encode(content)), SIGNED_IN_S)

    def end(self, request: Request) -> str:
        """Return the ``Set-Cookie`` value that deletes the sign-in cookie."""
        check_same_origin(request)
        return self._cookie(request, "", 0)

    def principal(self, request: Request) -> Principal:
        """Return the signed-in principal. Raises :class:`Unauthenticated` or :class:`Forbidden`.

        The API key is looked up on every request, so revoking it ends the sign-in immediately.
        """
        if request.scope["method"] not in ("GET", "HEAD"):
            check_same_origin(request)
        # This runs before the request's turn, so it must be cheap even for a header with thousands of cookies.
        cookies = ";" + request.header(b"cookie").replace("; ", ";")
        _, name, rest = cookies.rpartition(f";{self._cookie_name}=")
        shown_key = request.header(b"holdfast-signed-in")
        # A page that shows a key had a cookie. The browser deletes it when it expires, or another tab signs out.
        if shown_key and not name:
            raise Unauthenticated("this sign-in has ended: sign in again")
        try:
            content = _decode(verify_signed(self._key, _PURPOSE, rest.partition(";")[0].strip() if name else ""))
        except (ValueError, *DECODE_ERRORS):
            raise Unauthenticated("sign in with an API key") from None
        if content.until_s <= self._clock():
            raise Unauthenticated("this sign-in has expired: sign in again")
        # All tabs share the cookie, so each tab sends the id of the key that it shows.
        if shown_key not in ("", content.key):
            raise Unauthenticated("another tab has signed in with a different key: reload to use it, or sign in again")
        return self._principal(content.key)

    def _cookie(self, request: Request, value: str, max_age_s: int) -> str:
        secure = "; Secure" if request.scheme == "https" else ""
        return f"{self._cookie_name}={value}; Path={PATH}; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}"


def check_same_origin(request: Request) -> None:
    """Raise :class:`Forbidden` unless the request comes from one of the console's own pages.

    SameSite cookies are not enough, because they do not distinguish between the ports or subdomains of a host.
    """
    site = request.header(b"sec-fetch-site")
    # Browsers send Sec-Fetch-Site only over TLS or to localhost, so fall back to Origin.
    is_own = site == "same-origin" if site else request.header(b"origin").partition("://")[2] == request.header(b"host")
    if not is_own:
        raise Forbidden("only the console's own pages may send this request: programs must use /v1 with an API key")
