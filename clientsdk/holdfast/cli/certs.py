"""``holdfast certs``: creates certificates for trying out TLS."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from holdfast.protocol.frames import UNREADABLE

from .exits import Exit, Stop


class _Node(msgspec.Struct, array_like=True):
    node: int


class _Formation(msgspec.Struct):
    cluster: str
    nodes: tuple[_Node, ...]


def certs(
    formation: Annotated[Path, typer.Option(metavar="FILE", help="Path of the cluster's formation.json.")],
    out: Annotated[
        Path, typer.Option(metavar="DIR", help="Output directory for authority.pem, node-1.pem, router.pem and so on.")
    ],
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Host name or IP address that clients use for a router. Repeatable."),
    ] = None,
    days: Annotated[
        int, typer.Option(min=1, max=3650, help="Number of days for which the certificates are valid.")
    ] = 365,
) -> int:
    """Create certificates for trying out TLS.

    This creates a certificate authority (CA) and certificates for the nodes, routers and clients of a cluster. Run it
    again to renew the certificates; servers reload them automatically. The CA's private key stays in DIR, so move it to
    a safe place. docs/operations/tls.md lists the requirements for certificates from another CA.
    """
    try:
        from holdfast.cluster.certificates import AuthorityUnusable, make_certificates  # noqa: PLC0415 - see the error
    except ImportError:
        raise Stop(Exit.CONFIG, "cryptography is not installed here: pip install 'holdfast-locks[server]'") from None
    try:
        found = msgspec.json.decode(formation.read_bytes(), type=_Formation)
        made = make_certificates(out, found.cluster, [node.node for node in found.nodes], hosts=host or (), days=days)
    except (OSError, *UNREADABLE, AuthorityUnusable) as error:
        raise Stop(Exit.CONFIG, f"cannot create certificates: {error}") from None
    for path in made:
        print(path)
    return Exit.OK
