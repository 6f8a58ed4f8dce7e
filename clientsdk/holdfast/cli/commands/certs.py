"""``holdfast certs``: creates certificates for trying out TLS."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, TypeVar

import msgspec
import typer

from holdfast.cli.exits import CommandError, Exit
from holdfast.cli.integers import integer
from holdfast.cli.output import note
from holdfast.protocol.frames import DECODE_ERRORS
from holdfast.protocol.installation import install_command
from holdfast.protocol.text.values import file_text, parse_path

_T = TypeVar("_T")


class _Node(msgspec.Struct, array_like=True):
    node: int


class _Formation(msgspec.Struct):
    cluster: str
    nodes: tuple[_Node, ...]


def certs(
    formation: Annotated[str, typer.Option(metavar="FILE", help="Path of the cluster's formation.json.")],
    out: Annotated[
        str, typer.Option(metavar="DIR", help="Output directory for authority.pem, node-1.pem, router.pem and so on.")
    ],
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Host name or IP address that clients use for a router. Repeatable."),
    ] = None,
    days: Annotated[
        int,
        typer.Option(metavar="N", parser=integer(1, 3650), help="Number of days for which the certificates are valid."),
    ] = 365,
) -> int:
    """Create certificates for trying out TLS.

    This creates a certificate authority (CA) and certificates for the nodes and routers of a cluster. node.pem is for
    all nodes that join later. client.pem is for the operator's Prometheus, and reads the metrics of all tenants. Give
    tenants only tenant.pem and its key, which a second CA signs: pass tenant-authority.pem to a router as
    --tls-client-ca.

    Run the command again to renew the certificates; servers reload them automatically. The private keys of the CAs stay
    in DIR, so move them to a safe place. docs/operations/tls.md lists the requirements for certificates from other CAs.
    """
    try:
        from holdfast.cluster.certificates import (  # noqa: PLC0415 - see the error
            AuthorityUnusable,
            certificate_host,
            make_certificates,
        )
    except ImportError:
        raise CommandError(Exit.CONFIG, f"cryptography is not installed here: {install_command('server')}") from None
    hosts = [_parse_option("--host", certificate_host, each) for each in host or ()]
    file, directory = _parse_option("--formation", parse_path, formation), _parse_option("--out", parse_path, out)
    try:
        formation_info = msgspec.json.decode(file_text(file.read_bytes()), type=_Formation)
    except OSError as error:
        raise CommandError(Exit.CONFIG, f"cannot create certificates: cannot read {file}: {error.strerror}") from None
    except (*DECODE_ERRORS, UnicodeError) as error:
        raise CommandError(
            Exit.CONFIG, f"cannot create certificates: {file} is not a formation file: {error}"
        ) from None
    try:
        paths = make_certificates(
            directory, formation_info.cluster, [node.node for node in formation_info.nodes], hosts=hosts, days=days
        )
    except (OSError, ValueError, AuthorityUnusable) as error:
        raise CommandError(Exit.CONFIG, f"cannot create certificates: {error}") from None
    for path in paths:
        print(path)
    note("give tenants only authority.pem, tenant.pem and tenant-key.pem; client.pem reads the metrics of all tenants")
    return Exit.OK


def _parse_option(option: str, parse: Callable[[str], _T], value: str) -> _T:
    try:
        return parse(value)
    except ValueError as error:
        raise CommandError(Exit.USAGE, f"{option} {error}") from None
