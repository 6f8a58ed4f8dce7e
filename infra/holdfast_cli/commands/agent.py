"""``holdfast agent``: one lock client for all processes of this machine."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
import sys
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from holdfast._transport.api_keys import key_of_file
from holdfast._transport.discovery import clusters_here
from holdfast._transport.url import Address, parse_url
from holdfast.errors import HoldfastError, InvalidArgument, Unavailable
from holdfast_cli.exits import CommandError, Exit, exit_code_for_error
from holdfast_cli.output import Json, print_json, print_rows
from holdfast_common.protocol.agent import decode_lock_refusal
from holdfast_common.protocol.frames import DECODE_ERRORS
from holdfast_common.protocol.installation import install_command
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.security.tls import TlsUnusable, TrustStore
from holdfast_common.protocol.stream import Splitter, open_socket, pack
from holdfast_common.servers.settings import (
    CONFIG_HELP,
    SHOW_HELP,
    Configuration,
    SettingError,
    configure,
    settings_of,
)
from holdfast_common.servers.startup import AddressUnavailable

if TYPE_CHECKING:
    from holdfast_agent.listening import ListeningSockets
    from holdfast_agent.saved import SavedAgent
    from holdfast_agent.server import AgentServer
    from holdfast_agent.telemetry import AgentTelemetry

STATUS_TIMEOUT_S = 3.0
STATUS_COLUMNS = {
    "keys": ("key", "connected", "processes", "held", "awaited", "idle", "operations", "merged", "granted", "here"),
    "processes": ("pid", "uid", "connections", "held", "awaited"),
}
"""The columns of the two tables that ``holdfast agent status`` prints."""

log = logging.getLogger("holdfast.agent")
agent = typer.Typer(invoke_without_command=True)


def _option(name: str) -> Any:
    """Return the command-line option for an agent setting. The settings module parses its value."""
    setting = next(setting for setting in settings_of("agent") if setting.name == name)
    return typer.Option(f"--{name}", metavar=setting.metavar, help=setting.help_of("agent"), show_default=False)


Listen = Annotated[str | None, _option("listen")]


@agent.callback()
def run(
    context: typer.Context,
    url: Annotated[str | None, _option("url")] = None,
    ca: Annotated[str | None, _option("ca")] = None,
    listen: Listen = None,
    mode: Annotated[str | None, _option("mode")] = None,
    key_file: Annotated[list[str] | None, _option("key-file")] = None,
    idle_locks: Annotated[str | None, _option("idle-locks")] = None,
    max_hold: Annotated[str | None, _option("max-hold")] = None,
    metrics: Annotated[str | None, _option("metrics")] = None,
    tls_cert: Annotated[str | None, _option("tls-cert")] = None,
    tls_key: Annotated[str | None, _option("tls-key")] = None,
    tls_ca: Annotated[str | None, _option("tls-ca")] = None,
    otlp_endpoint: Annotated[str | None, _option("otlp-endpoint")] = None,
    trace_rate: Annotated[str | None, _option("trace-rate")] = None,
    plaintext: Annotated[bool, _option("plaintext")] = False,
    log_level: Annotated[str | None, _option("log-level")] = None,
    config: Annotated[str | None, typer.Option(metavar="FILE", help=CONFIG_HELP)] = None,
    show_config: Annotated[bool, typer.Option("--show-config", help=SHOW_HELP)] = False,
) -> None:
    """Run the agent, a lock client shared by all processes on this machine, until SIGTERM or SIGINT."""
    if context.invoked_subcommand is not None:
        return
    # An empty option counts as unset, like an empty variable, because unit files pass variables that may be unset.
    options = {name: "true" if value is True else value or None for name, value in context.params.items()}
    configuration = _load_config(options)
    if show_config:
        print(configuration.toml())
        return
    _require_linux()
    from holdfast_common.servers.logs import configure_logs, log_fatal, log_start  # noqa: PLC0415 - only the agent logs

    configure_logs(configuration.values["log_level"])
    log_start(log, configuration)
    try:
        _start(configuration.values, lambda: _load_config(options))
    except (CommandError, HoldfastError) as error:
        code = error.code if isinstance(error, CommandError) else exit_code_for_error(error)
        log_fatal(log, code, error)
        raise typer.Exit(code) from None
    except Exception as error:
        log.exception("the agent failed")
        log_fatal(log, 1, error)
        raise typer.Exit(1) from None


def _start(values: Mapping[str, Any], load_config: Callable[[], Configuration]) -> None:
    """Run the agent with these settings, taking over the sockets and state of the previous run after a reload."""
    from holdfast_agent.key_client import Settings  # noqa: PLC0415 - the agent is not available on every platform
    from holdfast_agent.listening import ListeningSockets  # noqa: PLC0415 - as above
    from holdfast_agent.reload import load_inherited_state  # noqa: PLC0415 - as above
    from holdfast_agent.server import AgentServer  # noqa: PLC0415 - as above
    from holdfast_common.servers.process import prepare_process  # noqa: PLC0415 - as above

    prepare_process(log, 1)
    address, ca_file = _resolve_service(values["url"], values["ca"])
    if not address.hosts:
        raise CommandError(Exit.CONFIG, "the agent needs a router address: set HOLDFAST_URL to holdfast://HOST:PORT")
    key_files = dict(_parse_key_file(each) for each in values["key_file"])
    mode = int(values["mode"], 8)
    try:
        inherited = load_inherited_state(mode)
        # After a reload, keep running with unusable certificates, because exiting would lose the clients' locks.
        trust_store = _load_tls(values, ca_file, required=inherited is None) if address.tls else None
        listener, saved_state = inherited or (
            ListeningSockets.start(values["listen"] or _socket_path(address), mode),
            None,
        )
    except InvalidArgument as error:
        raise CommandError(Exit.CONFIG, str(error)) from None
    make_server = partial(
        AgentServer, Address(address.hosts, address.tls, is_ordered=address.is_ordered), key_files,
        Settings(values["idle_locks"], ceil((values["max_hold"] or 0) * 1000)), trust_store,
        listener.is_taken_over,
    )  # fmt: skip
    _run_event_loop(_serve(make_server, listener, saved_state, values, load_config))


def _load_config(options: Mapping[str, Any]) -> Configuration:
    try:
        configuration = configure("agent", options)
    except SettingError as error:
        raise CommandError(Exit.USAGE, str(error)) from None
    if configuration.values["url"]:
        # Validate the URL before it is shown, because a user may have put an API key in it.
        _parse_address(configuration.values["url"])
    return configuration


def _run_event_loop(main: Coroutine[Any, Any, None]) -> None:
    try:
        import uvloop  # noqa: PLC0415 - comes with the extra 'server'
    except ModuleNotFoundError:
        asyncio.run(main)
    else:
        uvloop.run(main)


def _load_tls(values: Mapping[str, Any], ca_file: Path | str | None, *, required: bool = True) -> TrustStore:
    return TrustStore(ca_file, required=required, certificate=values["cert"], key=values["cert_key"])


async def _serve(
    make_server: Callable[[], AgentServer],
    listener: ListeningSockets,
    saved_state: SavedAgent | None,
    values: Mapping[str, Any],
    load_config: Callable[[], Configuration],
) -> None:
    """Serve local processes until a stop signal arrives, and reload the agent on SIGHUP."""
    from holdfast_agent.reload import SIGNALS, reload  # noqa: PLC0415 - as above
    from holdfast_common.servers.process import tune_collector  # noqa: PLC0415 - as above

    signals: asyncio.Queue[int] = asyncio.Queue()
    for signum in SIGNALS:
        asyncio.get_running_loop().add_signal_handler(signum, signals.put_nowait, signum)
    # Block the signals in all other threads, so that during a reload they stay pending for the new program.
    block_signals = partial(signal.pthread_sigmask, signal.SIG_BLOCK, SIGNALS)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(initializer=block_signals))
    block_signals()
    server = make_server()
    telemetry = None
    try:
        telemetry = _create_telemetry(server, values, listener.path)
        if telemetry is not None:
            await telemetry.listen()
    except (SettingError, AddressUnavailable) as error:
        if saved_state is None:
            listener.undo_start()
            raise CommandError(
                Exit.CONFIG if isinstance(error, SettingError) else Exit.UNAVAILABLE, str(error)
            ) from None
        # Keep running, because exiting would lose the clients' locks.
        log.error("cannot start telemetry", extra={"why": str(error)})
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    if saved_state is not None:
        await server.resume(saved_state)
    server.serve(listener.sockets)
    log.info("the agent listens", extra={"path": str(listener.path), "instance": server.agent.instance})
    tune_collector()
    try:
        while await _next_signal(signals, server, listener) == signal.SIGHUP:
            try:
                _check_certificates(load_config().values, server.trust_store, telemetry)
            except (CommandError, InvalidArgument, SettingError, AddressUnavailable, TlsUnusable) as error:
                log.error("not reloaded: %s", error)
            else:
                await reload(server, listener, signals.empty, telemetry.flush if telemetry is not None else None)
    finally:
        listener.remove()
        await server.close()
        if telemetry is not None:
            await telemetry.close()
    log.info("the agent has ended")


def _check_certificates(
    values: Mapping[str, Any], trust_store: TrustStore | None, telemetry: AgentTelemetry | None
) -> None:
    """Raise an error if the next run could not load its certificates, so that this run keeps the ones it has."""
    address, ca_file = _resolve_service(values["url"], values["ca"])
    new_trust = _load_tls(values, ca_file) if address.tls else None
    if (
        new_trust is not None
        and trust_store is not None
        and new_trust.active_certificates().keys() == trust_store.active_certificates().keys()
    ):
        trust_store.refresh(force=True)  # Unlike a first load, this refuses expired CAs in place of valid ones.
    if telemetry is not None:
        telemetry.check(values)


async def _next_signal(signals: asyncio.Queue[int], server: AgentServer, listener: ListeningSockets) -> int:
    """Wait for a signal, recreating the socket file if it disappears.

    Raise :class:`CommandError` if that is impossible.
    """
    from holdfast_agent.listening import CHECK_S  # noqa: PLC0415 - as above

    while True:
        try:
            listener.restore(server.accept_from)
        except InvalidArgument as error:
            raise CommandError(Exit.CONFIG, str(error)) from None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHECK_S):
                return await signals.get()


def _require_linux() -> None:
    if sys.platform != "linux":
        raise CommandError(Exit.CONFIG, "the agent runs only on Linux")


def _create_telemetry(server: AgentServer, values: Mapping[str, Any], path: Path) -> AgentTelemetry | None:
    """Return the agent's telemetry, or None if none is configured. Raises :class:`SettingError`."""
    from holdfast_common.servers.telemetry import create_exporter  # noqa: PLC0415 - as above

    otlp = create_exporter("agent", values["otlp_endpoint"], f"{socket.gethostname()}:{path}")
    if otlp is None and not values["metrics"]:
        return None
    try:
        from holdfast_agent.telemetry import AgentTelemetry  # noqa: PLC0415 - needs an extra
    except ImportError:
        raise SettingError(f"--metrics needs more packages: {install_command('telemetry')}") from None
    return AgentTelemetry(server, values, otlp)


def _socket_path(address: Address) -> Path:
    """Return the socket path at which programs with the same HOLDFAST_URL expect the agent."""
    from holdfast_agent.listening import default_path  # noqa: PLC0415 - as above

    return Path(address.agent) if address.agent else default_path()


def _resolve_service(url: str | None, ca_file: Path | None) -> tuple[Address, str | None]:
    """Return the service's address and the CA file to trust. Without a URL, use the cluster of ``holdfast up``."""
    local_clusters = clusters_here() if not url else []
    ca_path = str(ca_file) if ca_file is not None else None
    if len(local_clusters) == 1:
        return _parse_address(local_clusters[0].url), ca_path or local_clusters[0].authority
    return _parse_address(url or ""), ca_path


def _parse_address(url: str) -> Address:
    try:
        return parse_url(url)
    except InvalidArgument as error:
        raise CommandError(Exit.CONFIG, f"HOLDFAST_URL: {error}") from None


def _parse_key_file(text: str) -> tuple[int, str]:
    """Split ``UID:FILE`` into a user id and a path, and check that the file contains an API key."""
    uid, _, file = text.partition(":")
    key_of_file(file, "--key-file")
    return int(uid), file


@agent.command()
def status(listen: Listen = None, as_json: Json = False) -> None:
    """Show the agent's processes, locks and keys. A terminal and --json also get each process's SDK version."""
    values = _load_config({"listen": listen}).values
    address = _resolve_service(values["url"], None)[0] if values["url"] else Address((), tls=False)
    report = _request_status(values["listen"] or _socket_path(address))
    if as_json:
        print_json(report)
        return
    clients = f"{report['tunnels']} SDKs"
    if sys.stdout.isatty():  # Scripts rely on the released line.
        clients = f"connections: {report['connections']} served, {report['tunnels']} forwarded"
    print(f"agent {report['instance']} (pid {report['pid']}), up {report['uptime_s']:g} s, {clients}")
    for key in report["keys"]:
        key["merged"] = f"{key['merged'] / key['operations']:.0%}" if key["operations"] else "-"
        key["here"] = f"{key['granted_here'] / key['granted']:.0%}" if key["granted"] else "-"
        key["connected"] = "yes" if key["connected"] else f"no: {key.pop('trouble')}"
    tables = dict(STATUS_COLUMNS)
    if sys.stdout.isatty():  # Scripts rely on the other columns.
        tables["processes"] += ("version",)
        for process, version in zip(report["processes"], report["process_versions"], strict=True):
            process["version"] = version or "unknown"
    for table, columns in tables.items():
        print_rows(columns, [[row[column] for column in columns] for row in report[table]])


def _request_status(path: Path) -> dict[str, Any]:
    try:
        with open_socket(str(path), 0, STATUS_TIMEOUT_S) as stream:
            stream.sendall(pack(Msg.STATUS, 0, 1, b""))
            return _read_status(stream)
    except OSError as error:
        raise Unavailable(f"no agent responds at {path}: {error.strerror or error}") from None
    except DECODE_ERRORS as error:
        raise Unavailable(f"the server at {path} is not an agent: {error}") from None


def _read_status(stream: socket.socket) -> dict[str, Any]:
    splitter = Splitter()
    while data := stream.recv(1 << 16):
        for kind, _, _, body in splitter.feed(data):
            if kind == Msg.STATUS and body is not None:
                return msgspec.msgpack.decode(body, type=dict[str, Any])
            if kind == Msg.REFUSED and body is not None:
                raise decode_lock_refusal(body).error()
    raise ConnectionError("the server closed the connection")
