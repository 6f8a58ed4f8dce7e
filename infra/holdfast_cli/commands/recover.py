"""``holdfast key recover``: creates an operator key for an operator who has a server's settings but no key."""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from holdfast_cli.exits import CommandError, Exit
from holdfast_cli.output import Json, note, print_json
from holdfast_common.protocol.changes import CHANGE_ID_BYTES, Action, Change, CreateKey, Note, RotateKey
from holdfast_common.protocol.errors import Code, Unavailable
from holdfast_common.protocol.key_expiry import NO_EXPIRY
from holdfast_common.protocol.security.api_keys import new_key
from holdfast_common.protocol.security.tls import Certificates, TlsFiles, TlsUnusable
from holdfast_common.protocol.tenants import OPERATOR, ApiKey, KeyRole
from holdfast_common.protocol.text.addresses import is_loopback, parse_addresses, split_address
from holdfast_common.protocol.text.values import parse_path

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_common.protocol.security.join_tokens import JoinToken
    from holdfast_common.servers.formation import FormationFile
    from holdfast_common.servers.meta_leader import MetaLeader

WAIT_S: Final = 20.0
KEY_NAME: Final = "recovered"


def recover(
    formation: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            default_factory=lambda: None,
            show_default=False,
            help="Path of formation.json, instead of --config, for a formed cluster.",
        ),
    ],
    join: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT,...", help="Addresses of nodes, if those in the file are outdated."),
    ] = None,
    tls_cert: Annotated[str | None, typer.Option(metavar="FILE", help="Certificate of a router or node.")] = None,
    tls_key: Annotated[str | None, typer.Option(metavar="FILE", help="Private key of that certificate.")] = None,
    tls_ca: Annotated[str | None, typer.Option(metavar="FILE", help="CA that signed the nodes' certificates.")] = None,
    plaintext: Annotated[
        bool, typer.Option("--plaintext", help="Allow connections to other machines without TLS.")
    ] = False,
    as_json: Json = False,
    config: Annotated[
        str | None, typer.Option(metavar="FILE", help="Settings file of a router or node, which names the join token.")
    ] = None,
) -> int:
    """Create a new operator key when the old ones are lost. The key is shown only once.

    This command connects to the nodes as a router does, so it needs the join token or the formation file and, with TLS,
    a router's certificate. It is recorded in the audit log. The old keys stay valid until you revoke them.
    """
    # Other commands must not pay for importing the code of the servers.
    from holdfast_common.servers.formation import FormationError, read_formation  # noqa: PLC0415 - slow to import
    from holdfast_common.servers.meta_leader import MetaLeader  # noqa: PLC0415 - slow to import

    token = None
    if config is not None:
        settings, token = _read_settings(config)
        join = settings["join"] if join is None else join
        if formation is None and settings.get("formation") and (token is None or settings["formation"].exists()):
            formation = str(settings["formation"])
        if tls_cert is None and tls_key is None and tls_ca is None and settings["tls_ca"] and not plaintext:
            files = (settings.get(f"tls_peer_{each}") or settings[f"tls_{each}"] for each in ("cert", "key", "ca"))
            tls_cert, tls_key, tls_ca = (file and str(file) for file in files)
        plaintext = plaintext or (settings["plaintext"] and tls_ca is None)
    tls = _load_certificates(tls_cert, tls_key, tls_ca, plaintext=plaintext)
    addresses = [] if join is None else _parse_addresses(join)
    try:
        cluster = None if formation is None else read_formation(_parse_path("--formation", formation))
    except FormationError as error:
        raise CommandError(Exit.CONFIG, str(error)) from None
    if cluster is not None:
        addresses = addresses or [node.address for node in cluster.nodes]
    if tls is None and not plaintext:
        _require_loopback(addresses)
    cluster = cluster or _fetch_formation(addresses, token, tls)
    key, operator_key = new_key(KEY_NAME, KeyRole.ADMIN, "", int(time.time() * 1000))
    asyncio.run(_recover(MetaLeader(cluster, addresses, tls, plaintext=plaintext), key))
    if as_json:
        print_json({"id": key.id, "operator_key": operator_key})
    else:
        note(f"created operator key {key.id}; save it now, because it cannot be shown again, and revoke the lost keys")
        print(operator_key)
    return Exit.OK


def _read_settings(config: str) -> tuple[Mapping[str, Any], JoinToken | None]:
    """Return the settings and the token of the router in the file, or of the node if there is no router."""
    from holdfast_common.servers.settings import NODE, ROUTER, SettingError, configure  # noqa: PLC0415 - slow to import
    from holdfast_common.servers.token_file import read_join_token  # noqa: PLC0415 - slow to import

    try:
        found = configure(ROUTER, {"config": config})
        if found.missing() or (
            found.values["tls_ca"] and not (found.values["tls_cert"] or found.values["tls_peer_cert"])
        ):
            found = configure(NODE, {"config": config})
        return found.values, read_join_token(found.values, found.server)
    except SettingError as error:
        raise CommandError(Exit.CONFIG, str(error)) from None


def _fetch_formation(addresses: list[str], token: JoinToken | None, tls: Certificates | None) -> FormationFile:
    from holdfast_common.servers.credentials import fetch_formation  # noqa: PLC0415 - slow to import

    if token is None or not addresses:
        raise CommandError(Exit.USAGE, "give --config with a file that has join and a join token, or --formation")
    return asyncio.run(fetch_formation(addresses, token, tls))


def _parse_path(option: str, text: str) -> Path:
    try:
        return parse_path(text)
    except ValueError as error:
        raise CommandError(Exit.USAGE, f"{option} {error}") from None


def _parse_addresses(text: str) -> list[str]:
    try:
        return parse_addresses(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--join") from None


def _load_certificates(cert: str | None, key: str | None, ca: str | None, *, plaintext: bool) -> Certificates | None:
    if cert is None and key is None and ca is None:
        return None
    if cert is None or key is None or ca is None:
        raise typer.BadParameter("--tls-cert, --tls-key and --tls-ca must be used together")
    if plaintext:
        raise typer.BadParameter("--plaintext cannot be combined with --tls-cert")
    try:
        return Certificates(
            TlsFiles(_parse_path("--tls-cert", cert), _parse_path("--tls-key", key), _parse_path("--tls-ca", ca))
        )
    except TlsUnusable as error:
        raise CommandError(Exit.CONFIG, str(error)) from None


def _require_loopback(addresses: list[str]) -> None:
    for address in addresses:
        if not is_loopback(split_address(address)[0]):
            raise CommandError(
                Exit.USAGE,
                f"{address} is not a loopback address, and without TLS, the cluster's secret would be sent "
                "unencrypted: pass --tls-cert, --tls-key and --tls-ca, or --plaintext if the network is trusted",
            )


async def _recover(leader: MetaLeader, key: ApiKey) -> None:
    """Store ``key`` as an operator key, or raise an error that says whether it may have been stored."""
    try:
        async with asyncio.timeout(WAIT_S):
            record = await leader.fetch_meta_record()
    except TimeoutError:
        raise Unavailable(
            f"found no leader of the meta group within {WAIT_S:g} s, and changed nothing: start a majority of its "
            f"nodes, and try again ({leader.error_summary})"
        ) from None
    except Unavailable as error:
        raise Unavailable(f"{error}: start the nodes, or pass --join and the TLS options that routers use") from None
    operator = next(tenant for tenant in record.tenants if tenant.number == OPERATOR)
    # The operator's last admin key without an expiry cannot be revoked, so there is always one.
    permanent_keys = (each for each in operator.keys if record.key_expiries.get(each.id, NO_EXPIRY).expires_ms is None)
    lost_key = next(each for each in permanent_keys if each.role == KeyRole.ADMIN)
    try:
        async with asyncio.timeout(WAIT_S):
            await _store_key(leader, operator.id, lost_key, key)
    except TimeoutError:
        raise Unavailable(
            f"the meta group did not confirm the change ({leader.error_summary}): run this command again, and then "
            "revoke "
            f"key {key.id} if it exists"
        ) from None


async def _store_key(leader: MetaLeader, operator: str, lost_key: ApiKey, key: ApiKey) -> None:
    """Create ``key`` on behalf of the key ``lost_key``.

    A router may make a change on behalf of any key, so this also works on nodes whose level is too low for routers.
    """

    def change(actor: str, action: Action) -> Change:
        origin = f"key recover on {socket.gethostname()}"
        return Change(secrets.token_bytes(CHANGE_ID_BYTES), actor, origin, key.created_ms, action)

    # The meta group accepts a record without an actor only if it has an outcome.
    record = Note(OPERATOR, "key.recover", f"key {key.id}", {"on_behalf_of": lost_key.id}, outcome="requested")
    _, result = await leader.apply(change("", record), change(lost_key.id, CreateKey(operator, key)))
    if result.code == Code.CONFLICT:
        # Without a key, the operator cannot revoke one to make room.
        (result,) = await leader.apply(change(lost_key.id, RotateKey(lost_key.id, key.id, key.salt, key.digest)))
        if not result.code:
            note(f"there was no room for another operator key, so the new key replaces key {lost_key.id}")
    if result.code:
        raise CommandError(Exit.NO, f"the meta group rejected the new key ({result.message}): run this command again")
