"""Bugs in the handling of unknown and unresponsive peers: API keys, cluster ids and connections."""

from __future__ import annotations

import ssl

import msgspec

from holdfast.protocol.security import tls
from holdfast.protocol.security.tls import TlsMaterial
from holdfast.protocol.tenants import KeyRole, Principal
from holdfast_router.meta.directory import Directory
from holdfast_shard.node.cluster.admission import ServerAdmission

from .mutant import Mutant, Promise, Selection, patch

_TLS = Selection(("tests/protocol/security/test_tls.py",))
_CERTIFICATES = Selection(
    (
        "tests/system/integration/test_certificates.py::test_certificate_for_wrong_name_is_rejected_despite_correct_secret",
    ),
    children=True,
)
_FRONT = Selection(("tests/router/sdk/test_handshake.py",))
_DIRECTORY = Selection(("tests/router/meta/test_directory.py",))
_NODES = Selection(
    ("tests/shard/node/test_processes.py::test_invalid_handshakes_are_rejected_and_node_keeps_serving",), children=True
)


def _first_tenant(self: Directory, text: str, address: str = "") -> Principal:
    return msgspec.structs.replace(_AUTHENTICATE(self, text, address), tenant=1)


def _any_name_will_do(material: TlsMaterial) -> ssl.SSLContext:
    context = _DIALLING(material)
    context.check_hostname = False
    return context


_AUTHENTICATE, _DIALLING = Directory.authenticate, tls._build_dialling_context
_NOBODY = Principal(1, "", KeyRole.ADMIN)

MUTANTS = (
    Mutant(
        "an unknown key let in", Promise.APART,
        patch(Directory, "authenticate", lambda self, text, address="": _NOBODY), (_FRONT,),
    ),
    Mutant(
        "every key taken for the first tenant's", Promise.APART, patch(Directory, "authenticate", _first_tenant),
        (_DIRECTORY,),
    ),
    Mutant(
        "a stranger let into the cluster", Promise.APART,
        patch(ServerAdmission, "check_hello", lambda self, hello: None),
        (_NODES,),
    ),
    Mutant(
        "the name in a caller's certificate not looked at", Promise.APART,
        patch(ServerAdmission, "check_names", lambda self, role, node, names: None), (_CERTIFICATES,),
    ),
    Mutant(
        "the name in a server's certificate not looked at", Promise.APART,
        patch(tls, "_build_dialling_context", _any_name_will_do), (_TLS,),
    ),
)  # fmt: skip
