"""Bugs that let a client choose the address that holders, audit records and limits show."""

from __future__ import annotations

from collections.abc import Iterable

from holdfast.servers._proxies import TrustedProxies

from .mutant import Mutant, Promise, Selection, patch

_FORWARDED = Selection(("tests/servers/test_proxies.py::test_client_is_the_rightmost_hop_that_is_not_trusted",))
_HEADER = Selection(("tests/servers/test_proxies.py::test_header_counts_once_and_only_from_a_trusted_proxy",))
_CLIENT_ADDRESS = TrustedProxies.client_address


def _leftmost(self: TrustedProxies, peer: str, forwarded_for: Iterable[str]) -> str:
    return _CLIENT_ADDRESS(self, peer, ",".join(forwarded_for).split(",")[:1])


MUTANTS = (
    Mutant("proxies: the leftmost forwarded address counts", Promise.APART,
           patch(TrustedProxies, "client_address", _leftmost), (_FORWARDED,)),
    Mutant("proxies: any peer may send a PROXY header", Promise.APART,
           patch(TrustedProxies, "__contains__", lambda self, address: True), (_HEADER,)),
)  # fmt: skip
