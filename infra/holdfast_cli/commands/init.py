"""``holdfast init``: founds a cluster on nodes that are running with empty data directories."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from holdfast_cli._streams import input_file
from holdfast_cli.durations import parse_seconds
from holdfast_cli.exits import CommandError, Exit, raising_on_sigterm
from holdfast_cli.output import format_duration, note, print_json
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates, TlsFiles, TlsUnusable
from holdfast_common.protocol.text.addresses import is_wildcard, join_address, split_address
from holdfast_common.protocol.text.values import parse_path
from holdfast_common.servers.formation import FormationError
from holdfast_common.servers.settings import NODE, ROUTER, SettingError, configure, reachable_address
from holdfast_common.servers.startup import AddressUnavailable, require_plaintext
from holdfast_common.servers.token_file import read_join_token

from ._restoring import confirm_old_cluster_stopped, parse_closed_ms, restore_warnings
from .backup import verify_backup
from .servers import require_server_packages

if TYPE_CHECKING:
    from holdfast_shard.founding.drafts import Draft, RestoreDraft
    from holdfast_shard.founding.record import Record

GROUPS = 2
_REPLICAS = 3
_GROUPS_RULE = "Plan two for every machine."
_GROUPS_ADVICE = "plan two groups for every machine. You can add groups later: holdfast cluster set --groups N"
_FILE, _RESTORE = "FILE", "Restore"


def init(
    *,
    config: Annotated[
        str | None, typer.Option(metavar=_FILE, envvar="HOLDFAST_INIT_CONFIG", help="Settings file of the nodes.")
    ] = None,
    out: Annotated[
        str | None,
        typer.Option(
            metavar=_FILE,
            help="Private file for the cluster's keys and layout (its record). The default is CLUSTER.json.",
        ),
    ] = None,
    nodes: Annotated[
        str | None,
        typer.Option(
            "--nodes", "--join", metavar="HOST:PORT,...", help="Address of each founder, if not the setting join."
        ),
    ] = None,
    groups: Annotated[
        int | None,
        typer.Option(
            metavar="N", help=f"Number of Raft groups that store locks. The default is {GROUPS}. {_GROUPS_RULE}"
        ),
    ] = None,
    replicas: Annotated[
        int | None,
        typer.Option(metavar="N", help=f"Number of replicas in each group: 1, 3 or 5. The default is {_REPLICAS}."),
    ] = None,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="How long to wait without progress.")] = "60s",
    cluster: Annotated[str | None, typer.Option(metavar="NAME", help="Name of the cluster, as for a node.")] = None,
    join_token_file: Annotated[str | None, typer.Option(metavar=_FILE, help="File with the nodes' token.")] = None,
    tls_cert: Annotated[str | None, typer.Option(metavar=_FILE, help="Certificate chain of a node (PEM).")] = None,
    tls_key: Annotated[str | None, typer.Option(metavar=_FILE, help="Private key for --tls-cert (PEM).")] = None,
    tls_ca: Annotated[str | None, typer.Option(metavar=_FILE, help="CA of the nodes' certificates (PEM).")] = None,
    plaintext: Annotated[bool, typer.Option("--plaintext", help="Allow reaching other machines without TLS.")] = False,
    backup: Annotated[
        str | None,
        typer.Option(
            "--from", metavar=_FILE, help="Backup to restore, or - for standard input.", rich_help_panel=_RESTORE
        ),
    ] = None,
    closed_for: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="How long the restored cluster grants nothing: the longest TTL in use plus its lock delay.",
            rich_help_panel=_RESTORE,
        ),
    ] = None,
    rerun_windows: Annotated[
        bool,
        typer.Option(
            "--rerun-windows",
            help="Let jobs that ran after the backup run again in the same window.",
            rich_help_panel=_RESTORE,
        ),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Confirm that the old cluster is stopped for good.", rich_help_panel=_RESTORE)
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", hidden=True)] = False,  # The output is always JSON.
) -> int:
    """Found a cluster on running, empty nodes, and print its id and first two API keys as JSON.

    The command reads a node's settings, and returns when the cluster serves. After any failure, repeat it with the same
    --out. It never changes a node that belongs to a cluster: use 'holdfast cluster set' for other groups or replicas.
    """
    if backup is None and (closed_for is not None or rerun_windows):
        raise typer.BadParameter("--closed-for and --rerun-windows need --from")
    if backup is not None and groups is not None:
        raise typer.BadParameter("--groups cannot be combined with --from, because a restore keeps the groups")
    if not 0 < (timeout_s := parse_seconds(timeout, "--timeout")) < math.inf:
        raise typer.BadParameter(f"the duration must be positive, got {timeout}", param_hint="--timeout")
    closed_ms = 0 if backup is None else parse_closed_ms(closed_for)
    options = {"config": config, "cluster": cluster, "join_token_file": join_token_file, "plaintext": None}
    options |= {"tls_cert": tls_cert, "tls_key": tls_key, "tls_ca": tls_ca} | (
        {"plaintext": "true"} if plaintext else {}
    )
    shape = {"--groups": groups, "--replicas": replicas, "--nodes": nodes}
    given = [option for option, value in shape.items() if value is not None]
    replicas = _REPLICAS if replicas is None else replicas
    require_server_packages()
    from holdfast_shard.founding.drafts import NewClusterDraft  # noqa: PLC0415 - needs the server extra

    with _translated_errors(), raising_on_sigterm():
        settings = configure(NODE, options).values
        addresses, token, tls = _read_settings(settings, nodes)
        path = Path(f"{token.cluster}.json") if out is None else _parse_out(out)
        if settings["data"] is not None and path.resolve().parent == settings["data"].resolve():
            raise typer.BadParameter(f"{path} must be outside the node's data directory", param_hint="--out")

        def found(draft: Draft) -> Record:
            # asyncio.run would turn Ctrl-C into a cancellation, which does not interrupt the question of a restore.
            with asyncio.Runner() as runner:
                work = _found(addresses, token, tls, path, draft=draft, timeout_s=timeout_s, given=given)
                return runner.get_loop().run_until_complete(work)

        if backup is None:
            record = found(NewClusterDraft(GROUPS if groups is None else groups, replicas))
            if groups is None or groups < len(addresses):
                note(_GROUPS_ADVICE)
            keys = {"api_key": record.api_key, "operator_key": record.operator_key}
            result: Mapping[str, object] = keys if record.api_key else {}  # The record of a restore has no keys.
        else:
            with _restoring(backup, replicas, closed_ms, rerun_windows=rerun_windows, yes=yes) as draft:
                record, result = found(draft), _describe_restore(draft, closed_ms)
    print_json({"cluster": record.cluster, "name": token.cluster, **result, "record": str(path)})
    if url := _console_url(config, split_address(addresses[0])[0], is_secure=tls is not None):
        note(f"each router serves the console on its HTTP port, such as {url}")
    return Exit.OK


def _parse_out(text: str) -> Path:
    try:
        return parse_path(text)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--out") from None


def _parse_nodes(text: str) -> list[str]:
    try:
        return [reachable_address(address.strip()) for address in text.split(",")]
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--nodes") from None


def _console_url(config: str | None, node_host: str, *, is_secure: bool) -> str:
    """Return the console's URL for a router with these settings on a node's host, or "" if it serves none."""
    try:
        router = configure(ROUTER, {"config": config})
    except SettingError:
        return ""  # The cluster is founded, and a router reports its own settings' errors.
    http = router.values["http"]
    address = http or router.values["listen"]
    host, port = split_address(address, port_min=0)
    if http == "" or not port:
        return ""
    if is_wildcard(address) or (not http and router.origins["listen"] == "default"):
        host = node_host
    scheme = "https" if router.values["tls_cert"] or (is_secure and not router.values["plaintext"]) else "http"
    return f"{scheme}://{join_address(host, port if http else port + 1)}/console"


def _read_settings(settings: Mapping[str, Any], nodes: str | None) -> tuple[list[str], JoinToken, Certificates | None]:
    if not (nodes or settings["join"]):
        raise typer.BadParameter("the addresses of the nodes are missing: add --config with the nodes' settings")
    addresses = _parse_nodes(nodes or settings["join"])
    if (token := read_join_token(settings, NODE)) is None:
        file = settings["join_token_file"]
        cause = f"{file} is missing or empty" if file else "the setting join-token-file is missing"
        raise SettingError(
            f"{cause}: the nodes and this command need the token that 'holdfast certs --cluster' writes. If the "
            "nodes already have one, copy it from there"
        )
    files = [settings[name] for name in ("tls_cert", "tls_key", "tls_ca")]
    if all(files):
        return addresses, token, Certificates(TlsFiles(*files))
    if any(files):
        raise SettingError("--tls-cert, --tls-key and --tls-ca must be used together")
    for address in addresses:
        require_plaintext(address, allowed=settings["plaintext"])
    return addresses, token, None


async def _found(
    addresses: list[str],
    token: JoinToken,
    tls: Certificates | None,
    path: Path,
    *,
    draft: Draft,
    timeout_s: float,
    given: list[str],
) -> Record:
    from holdfast_shard.founding.procedure import Founding  # noqa: PLC0415 - needs the server extra
    from holdfast_shard.founding.record import RecordFile  # noqa: PLC0415 - needs the server extra

    store = RecordFile(path)
    return await Founding(addresses, token, tls, store, draft, timeout_s=timeout_s, report=note, given=given).run()


@contextlib.contextmanager
def _restoring(file: str, replicas: int, closed_ms: int, *, rerun_windows: bool, yes: bool) -> Iterator[RestoreDraft]:
    from holdfast_shard.backup.file import Backup  # noqa: PLC0415 - needs the server extra
    from holdfast_shard.founding.drafts import RestoreDraft  # noqa: PLC0415 - needs the server extra

    def confirm(is_in_place: bool) -> None:
        for warning in restore_warnings(summary, closed_ms, rerun_windows=rerun_windows):
            note(warning)
        if not yes and sys.stdin is not None and sys.stdin.isatty():
            confirm_old_cluster_stopped(summary.cluster)
        elif not yes and not is_in_place:
            raise typer.BadParameter(
                f"cluster {summary.cluster} had nodes at other addresses, and standard input is not a terminal: "
                "confirm with --yes that the old cluster is stopped"
            )

    with input_file(file) as path:
        summary = verify_backup(path)
        with Backup(path) as backup:
            yield RestoreDraft(backup, replicas, closed_ms=closed_ms, rerun_windows=rerun_windows, confirm=confirm)


def _describe_restore(draft: RestoreDraft, closed_ms: int) -> dict[str, object]:
    restore, closed = draft.restore, format_duration(closed_ms)
    note(f"the API keys of the backup are valid, and the cluster grants nothing for its first {closed}")
    note("restart the routers that are still running, because a router never changes its cluster")
    return {
        "restored_from": restore.formation.restored_from,
        "closed_ms": closed_ms,
        "token_floor": restore.token_floor,
        "keys_without_ttl": [{"tenant": tenant, "name": name} for tenant, name in restore.keys_without_ttl()],
    }


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    from holdfast_shard.backup.file import BackupUnusable  # noqa: PLC0415 - needs the server extra
    from holdfast_shard.founding import errors  # noqa: PLC0415 - needs the server extra

    try:
        yield
    except (SettingError, TlsUnusable, BackupUnusable, errors.RecordUnusable) as error:
        raise CommandError(Exit.CONFIG, str(error)) from None
    except FormationError as error:
        raise CommandError(Exit.USAGE, str(error)) from None
    except errors.Denied as error:
        raise CommandError(Exit.DENIED, str(error)) from None
    except (errors.TimedOut, AddressUnavailable) as error:
        raise CommandError(Exit.TIMED_OUT, str(error)) from None
    except errors.FoundingError as error:
        raise CommandError(Exit.NO, str(error)) from None
