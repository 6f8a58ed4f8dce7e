"""The settings of nodes, routers and the agent.

Each setting is declared once and can be given as an option, an environment variable or a key in a TOML file. Options
override variables, and variables override the file.
"""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import json
import os
import re
import socket
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import unquote, urlsplit

import msgspec

from holdfast_common.protocol.agent import IDLE_LOCKS, MAX_HOLD_MS_MAX
from holdfast_common.protocol.limits import (
    CONNECTIONS_MAX,
    CONNECTIONS_PER_ADDRESS_MAX,
    ELECTION_TIMEOUT_S,
    ELECTION_TIMEOUT_S_ABOVE,
    ELECTION_TIMEOUT_S_MAX,
    HISTORY_BYTES,
    HISTORY_BYTES_MIN,
    HISTORY_ROUND_S,
    HISTORY_ROUND_S_ABOVE,
    MEMORY_LIMIT_BYTES_MIN,
    META_SILENCE_S,
    PROCESSES_MAX,
    TRACES_PER_SECOND,
)
from holdfast_common.protocol.redact import REDACTED, contains_api_key, quoted, without_secrets
from holdfast_common.protocol.security.cluster_names import parse_cluster_name
from holdfast_common.protocol.security.join_tokens import parse_join_token
from holdfast_common.protocol.text.addresses import (
    SET_BY_KUBERNETES,
    join_address,
    parse_addresses,
    parse_host_port,
    parse_origin,
)
from holdfast_common.protocol.text.characters import PYTHONS
from holdfast_common.protocol.text.durations import parse_duration_s
from holdfast_common.protocol.text.toml import parse_toml, suggest_name
from holdfast_common.protocol.text.values import clean_input, parse_bool, parse_int, parse_path, parse_size
from holdfast_common.protocol.zones import check_zone
from holdfast_common.servers.proxies import parse_networks

NODE, ROUTER, AGENT = SERVERS = ("node", "router", "agent")
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_IGNORED_VARIABLE_SUFFIX: Final = re.compile(f"PASSED|{SET_BY_KUBERNETES}")
"""The environment variable suffixes that do not name a setting.

They are set by Kubernetes, or by an agent that passes on its state during a reload.
"""


class SettingError(ValueError):
    """A setting is invalid. The message says where it was set and how to fix it."""

    def __init__(self, message: str) -> None:
        super().__init__(without_secrets(message))


class Parser(argparse.ArgumentParser):
    """An argument parser whose usage errors hide the secrets in the arguments that they repeat."""

    def error(self, message: str) -> NoReturn:
        super().error(without_secrets(message))


def path_argument(text: str) -> Path:
    """Parse a path for the ``type`` of an argparse argument."""
    try:
        return parse_path(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


# Parsers for setting values. Each takes a string and raises ValueError if it is invalid.


def listening_address(text: str) -> str:
    return join_address(*parse_host_port(text, port_min=0))


def _parse_optional_address(text: str) -> str:
    return text and listening_address(text)


def _parse_address_list(text: str) -> str:
    return ",".join(parse_addresses(text))


def _parse_networks(text: str) -> str:
    return ",".join(map(str, parse_networks(text)))


def _join_urls(urls: list[str]) -> str:
    """Join service URLs into one, in which a scheme is not repeated."""
    joined = urls[0]
    for url in urls[1:]:
        scheme, separator, rest = url.partition("://")
        joined = f"{joined.rstrip('/')},{rest if separator and scheme + separator in joined else url}"
    return joined


def _parse_zone(text: str) -> str:
    check_zone(text, "the zone")
    return text


def _check_join_token(text: str) -> str:
    if text:
        parse_join_token(text, cluster="any")
    return text


def _parse_socket_path(text: str) -> Path:
    if re.fullmatch(r"[^/]*:\d+", clean_input(text)):
        raise ValueError(f"must be the path of a Unix socket, got the network address {quoted(text)}")
    return parse_path(text)


def reachable_address(text: str) -> str:
    host, port = parse_host_port(text)
    if is_wildcard(host):
        raise ValueError(f"must be an address that other servers can connect to, got the wildcard {text}")
    return join_address(host, port)


def is_wildcard(host: str) -> bool:
    """Return whether the host is a wildcard address, such as 0.0.0.0."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_unspecified
    with contextlib.suppress(OSError):
        return socket.inet_aton(host) == bytes(4)  # Short forms, such as "0".
    return False


def _seconds_parser(above: float, maximum: float = float("inf")) -> Callable[[str], float]:
    def parse(text: str) -> float:
        try:
            value = -parse_duration_s(text[1:]) if text.startswith("-") else parse_duration_s(text)
        except ValueError:
            raise ValueError(
                f"must be a number of seconds or a duration such as 5min or 1h30m, got {quoted(text)}"
            ) from None
        if not above < value <= maximum:
            upper = f" and at most {maximum:g} s" if maximum < float("inf") else ""
            raise ValueError(f"must be greater than {above:g} s{upper}, got {text}")
        return value

    return parse


def _parse_count(text: str) -> int:
    try:
        return parse_int(text)
    except ValueError:
        raise ValueError(f"must be a non-negative integer below 2^63, got {quoted(text)}") from None


def _parse_connections(text: str) -> int:
    with contextlib.suppress(ValueError):
        if 1 <= (count := parse_int(text)) <= CONNECTIONS_MAX:
            return count
    raise ValueError(f"must be an integer from 1 to {CONNECTIONS_MAX}, got {quoted(text)}")


def _parse_processes(text: str) -> int:
    count = 0
    with contextlib.suppress(ValueError):
        count = parse_int(text)
    if not 1 <= count <= PROCESSES_MAX:
        raise ValueError(f"must be an integer from 1 to {PROCESSES_MAX}, got {quoted(text)}")
    if count > 1 and sys.platform != "linux":
        raise ValueError(f"must be 1 on systems other than Linux, got {count}")
    return count


def parse_history_size(text: str) -> int:
    size = parse_size(text)
    if 0 < size < HISTORY_BYTES_MIN:
        raise ValueError(f"must be 0 or at least {HISTORY_BYTES_MIN >> 20}MiB, got {quoted(text)}")
    return size


def parse_memory_limit(text: str) -> int:
    size = parse_size(text)
    if 0 < size < MEMORY_LIMIT_BYTES_MIN:
        raise ValueError(f"must be 0 or at least {MEMORY_LIMIT_BYTES_MIN >> 20}MiB, got {quoted(text)}")
    return size


def parse_ratio(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 <= float(text) <= 1:
            return float(text)
    raise ValueError(f"must be a number from 0 to 1 (0.01 is one in a hundred), got {quoted(text)}")


def collector_url(text: str) -> str:
    if "@" in text or "?" in text:
        raise ValueError(
            "the URL must not contain credentials or a query, because it is logged: use OTEL_EXPORTER_OTLP_HEADERS"
        )
    text = clean_input(text)
    with contextlib.suppress(ValueError):
        url = urlsplit(text)
        if url.scheme in ("http", "https") and text.isprintable() and not contains_api_key(text) and "#" not in text:
            parse_host_port(unquote(url.netloc).removesuffix(":"), port_default=80)
            if url.path.rstrip("/").endswith(("/v1/traces", "/v1/metrics")):
                return text.rpartition("/v1/")[0]
            return text
    raise ValueError(f"must be the URL of a collector, such as http://localhost:4318, got {quoted(text)}")


def _parse_file_mode(text: str) -> str:
    if not re.fullmatch("0?[0-7]{1,3}", text) or not int(text, 8):
        raise ValueError(f"must be a file mode such as 660, got {quoted(text)}")
    return text


def _parse_key_file(text: str) -> str:
    uid, colon, file = text.partition(":")
    if contains_api_key(text) and not os.path.lexists(file):
        raise ValueError("must be UID:FILE with the path of a key file, not the key itself")
    if not (colon and file and uid.isascii() and uid.isdecimal()):
        raise ValueError(f"must be UID:FILE (a numeric user id and the path of a key file), got {quoted(text)}")
    return f"{parse_int(uid, maximum=2**32 - 1)}:{parse_path(file)}"


def _parse_log_level(text: str) -> str:
    if text.lower() not in LOG_LEVELS:
        raise ValueError(f"must be one of {', '.join(LOG_LEVELS)}, got {quoted(text)}")
    return text.lower()


def _parse_python_version(text: str) -> str:
    version = ".".join(text.split(".")[:2])
    if version not in PYTHONS:
        raise ValueError(f"the version of Python must be one of {', '.join(PYTHONS)}, got {quoted(text)}")
    return version


def _map_path(text: str, resolve: Callable[[str], str]) -> str:
    return resolve(text)


def _map_key_file_path(text: str, resolve: Callable[[str], str]) -> str:
    uid, colon, file = text.partition(":")
    return f"{uid}:{resolve(file)}" if colon and file else text


class Setting(msgspec.Struct, frozen=True):
    name: str
    """The key in the TOML file. The option is ``--NAME``."""
    servers: tuple[str, ...]
    help: str
    """The help text, in which ``{server}`` is replaced by the kind of server."""
    metavar: str = ""
    parse: Callable[[str], Any] = str
    toml_type: type = str
    """The type that the value must have in the TOML file."""
    default: Any = None
    repeatable: bool = False
    required: bool = False
    may_be_empty: bool = False
    """Whether an empty string is a valid value. Otherwise an empty variable counts as unset."""
    variable: str = ""
    """The environment variable, if it does not follow the pattern of ``HOLDFAST_NODE_DATA``."""
    secret: bool = False
    """Whether the value is secret. A secret is never shown and has no option, because all users can see command
    lines."""
    map_path: Callable[[str, Callable[[str], str]], str] | None = None
    """For a setting that names a file, a function that applies a given conversion to the path inside the setting's
    value."""
    join_list: Callable[[list[str]], str] | None = None
    """For a comma-separated setting, a function that converts a list in the TOML file to that form."""
    alternatives: tuple[str, ...] = ()
    """The settings of which any one makes a required setting optional."""

    @property
    def attribute(self) -> str:
        return self.name.replace("-", "_")

    def variable_of(self, server: str) -> str:
        return self.variable or f"HOLDFAST_{server}_{self.attribute}".upper()

    def help_of(self, server: str) -> str:
        text = self.help.format(server=server)
        if self.required:
            return f"{text} (required{f' without --{self.alternatives[0]}' if self.alternatives else ''})"
        return text if self.default in (None, False, (), "") else f"{text} (default: {self.default})"


def _file_setting(name: str, servers: tuple[str, ...], help: str, **fields: Any) -> Setting:  # noqa: A002 - the field's name
    return Setting(name, servers, help, "FILE", parse=parse_path, map_path=_map_path, **fields)


SETTINGS: Final = (
    Setting(
        "cluster", (NODE, ROUTER), "name of the cluster, as in its certificates, such as prod", "NAME",
        parse=parse_cluster_name,
    ),
    Setting(
        "data", (NODE,), "data directory; an empty one needs --join", "DIR",
        parse=parse_path, map_path=_map_path, required=True,
    ),
    _file_setting(
        "formation", (ROUTER,), "path of the formation.json of a formed cluster", required=True,
        alternatives=("join-token-file", "join-token"),
    ),
    Setting(
        "join", (ROUTER,), "addresses of nodes through which to find the cluster",
        "HOST:PORT,...", parse=_parse_address_list, join_list=",".join,
    ),
    Setting(
        "join", (NODE,), "addresses of nodes through which to join the cluster, or to find it again", "HOST:PORT,...",
        parse=_parse_address_list, join_list=",".join,
    ),
    Setting(
        "join-token", (NODE, ROUTER), "token that admits this {server}; not an option, since it is secret", "TOKEN",
        parse=_check_join_token, secret=True,
    ),
    _file_setting("join-token-file", (NODE, ROUTER), "file with the cluster's join token; it may appear later"),
    Setting(
        "processes", (NODE, ROUTER), "number of {server}s that this service runs, each on one core; Linux only", "N",
        parse=_parse_processes, toml_type=int, default=1,
    ),
    Setting(
        "zone", (NODE,), "zone of this node, such as eu/a; a group's replicas are spread over zones", "ZONE",
        parse=_parse_zone, default="", may_be_empty=True,
    ),
    Setting(
        "ready", (NODE,), "address that accepts connections only while this node has caught up", "HOST:PORT",
        parse=listening_address,
    ),
    Setting(
        "ready", (ROUTER,), "address that accepts connections, without TLS, only while this router can serve requests",
        "HOST:PORT", parse=listening_address,
    ),
    Setting(
        "listen", (NODE,),
        "address to listen on; defaults to all interfaces with --cluster, or else to the one the node was created with",
        "HOST:PORT", parse=listening_address,
    ),
    Setting(
        "listen", (ROUTER,), "address to listen on for SDK clients; [::]:8420 with --cluster and TLS or --plaintext",
        "HOST:PORT", parse=listening_address, default="127.0.0.1:8420",
    ),
    Setting(
        "advertise", (NODE,),
        "address at which other servers reach this node, if not the listening one; with --cluster, defaults to this "
        "machine's entry in --join, or else to its host name and port 7001",
        "HOST:PORT", parse=reachable_address,
    ),
    Setting(
        "replay-as-python", (NODE,),
        "Python version with which a release up to 0.4.0 last ran on this data, such as 3.11",
        "VERSION", parse=_parse_python_version, variable="HOLDFAST_REPLAY_AS_PYTHON",
    ),
    Setting(
        "raise-level", (NODE,), "allow this node to raise a cluster whose level is too old; that cannot be undone",
        parse=parse_bool, toml_type=bool, default=False,
    ),
    Setting(
        "keep-leaders", (NODE,), "do not let the controller move leaders to or from this node",
        parse=parse_bool, toml_type=bool, default=False,
    ),
    Setting(
        "election-timeout", (NODE,), "time without a message from a leader after which this node starts an election",
        "SECONDS", parse=_seconds_parser(ELECTION_TIMEOUT_S_ABOVE, ELECTION_TIMEOUT_S_MAX), toml_type=float,
        default=ELECTION_TIMEOUT_S,
    ),
    Setting(
        "history-size", (NODE,), "disk space for the history, in bytes or such as 1GiB; 0 disables the recorder",
        "SIZE", parse=parse_history_size, toml_type=int, default=HISTORY_BYTES,
    ),
    Setting(
        "history-interval", (NODE,), "time between two reports to the history; use the same on all nodes", "SECONDS",
        parse=_seconds_parser(HISTORY_ROUND_S_ABOVE, HISTORY_ROUND_S), toml_type=float, default=HISTORY_ROUND_S,
    ),
    Setting(
        "memory-limit", (NODE,), "memory near which the largest tenants cannot grow, if the system allows more; 0 "
        "disables this guard", "SIZE", parse=parse_memory_limit, toml_type=int,
    ),
    Setting("metrics", (NODE, AGENT), "address for Prometheus's /metrics", "HOST:PORT", parse=listening_address),
    Setting(
        "http", (ROUTER,), "address of the HTTP API; defaults to the --listen port plus 1; '' disables it",
        "HOST:PORT", parse=_parse_optional_address, may_be_empty=True,
    ),
    Setting(
        "grpc", (ROUTER,), "address of the gRPC API; defaults to the --listen port plus 2; '' disables it",
        "HOST:PORT", parse=_parse_optional_address, may_be_empty=True,
    ),
    Setting(
        "resp", (ROUTER,), "address for Redis clients; off by default", "HOST:PORT", parse=_parse_optional_address,
        default="",
        may_be_empty=True,
    ),
    Setting(
        "cors-origin", (ROUTER,), "web origin whose pages may call the HTTP API; repeatable", "ORIGIN",
        parse=parse_origin, repeatable=True, default=(),
    ),
    _file_setting("tls-cert", (NODE, ROUTER), "TLS certificate chain of this {server} (PEM)"),
    _file_setting("tls-key", (NODE, ROUTER), "private key for --tls-cert (PEM)"),
    _file_setting("tls-client-ca", (ROUTER,), "require client certificates signed by this CA (PEM)"),
    _file_setting("tls-ca", (NODE,), "CA that signed the certificates of the cluster's nodes and routers (PEM)"),
    _file_setting("tls-ca", (ROUTER,), "CA that signed the nodes' certificates (PEM); enables TLS to the nodes"),
    _file_setting("tls-peer-cert", (ROUTER,), "certificate chain to present to nodes (PEM); defaults to --tls-cert"),
    _file_setting("tls-peer-key", (ROUTER,), "private key for --tls-peer-cert (PEM)"),
    Setting(
        "plaintext", (NODE,), "allow listening without TLS on an address that other machines can reach",
        parse=parse_bool, toml_type=bool, default=False,
    ),
    Setting(
        "plaintext", (ROUTER,), "allow connections with other machines without TLS", parse=parse_bool,
        toml_type=bool, default=False,
    ),
    Setting(
        "trusted-proxies", (ROUTER,),
        "IP addresses or networks of proxies that may name a client by X-Forwarded-For or the PROXY protocol",
        "NETWORK,...", parse=_parse_networks, join_list=",".join, default="", may_be_empty=True,
    ),
    Setting(
        "connections-per-address", (ROUTER,),
        "maximum connections per port from one address that have not sent an API key yet", "N",
        parse=_parse_connections,
        toml_type=int, default=CONNECTIONS_PER_ADDRESS_MAX,
    ),
    Setting(
        "connections-per-tenant", (ROUTER,),
        "maximum connections of one tenant on each of the SDK, HTTP and Redis ports", "N", parse=_parse_connections,
        toml_type=int, default=CONNECTIONS_MAX,
    ),
    Setting(
        "meta-silence", (ROUTER,), "reject new work after this many seconds without the meta group", "SECONDS",
        parse=_seconds_parser(0), toml_type=float, default=META_SILENCE_S, variable="HOLDFAST_META_SILENCE_S",
    ),
    Setting(
        "redis-url", (ROUTER,),
        "URL of a Redis server through which routers share rate limits; not an option, since it may hold a password",
        "URL", default="", secret=True, may_be_empty=True, variable="HOLDFAST_REDIS_URL",
    ),
    Setting(
        "url", (AGENT,), "router addresses: holdfast://HOST:PORT[,HOST:PORT]", "URL", variable="HOLDFAST_URL",
        join_list=_join_urls,
    ),
    _file_setting("ca", (AGENT,), "CA certificates to trust when connecting to routers (PEM)", variable="HOLDFAST_CA"),
    _file_setting("cert", (AGENT,), "certificate chain to present to routers (PEM)", variable="HOLDFAST_CERT"),
    _file_setting("cert-key", (AGENT,), "private key of the client certificate (PEM)", variable="HOLDFAST_CERT_KEY"),
    Setting(
        "listen", (AGENT,),
        "path of the agent's socket; defaults to the one in the URL, then $XDG_RUNTIME_DIR/holdfast-agent.sock, then "
        "/run/holdfast/agent.sock", "PATH", parse=_parse_socket_path, map_path=_map_path,
    ),
    Setting(
        "mode", (AGENT,), "file mode of the socket, for access control", "OCTAL", parse=_parse_file_mode, default="600",
    ),
    Setting(
        "key-file", (AGENT,), "use the API key in FILE for processes of user UID that send no key; repeatable",
        "UID:FILE",
        parse=_parse_key_file, repeatable=True, default=(), map_path=_map_key_file_path,
    ),
    Setting(
        "idle-locks", (AGENT,), "maximum number of released locks to keep for reuse, per API key", "N",
        parse=_parse_count,
        toml_type=int, default=IDLE_LOCKS,
    ),
    Setting(
        "max-hold", (AGENT,), "stop renewing a lock that its program has not checked or renewed for this long",
        "SECONDS",
        parse=_seconds_parser(0, MAX_HOLD_MS_MAX / 1000), toml_type=float,
    ),
    _file_setting("tls-cert", (AGENT,), "TLS certificate chain for /metrics (PEM)"),
    _file_setting("tls-key", (AGENT,), "private key for --tls-cert (PEM)"),
    _file_setting("tls-ca", (AGENT,), "require /metrics clients to present a certificate signed by this CA (PEM)"),
    Setting(
        "plaintext", (AGENT,), "allow /metrics without TLS on an address that other machines can reach",
        parse=parse_bool, toml_type=bool, default=False,
    ),
    Setting(
        "otlp-endpoint", SERVERS,
        "URL of the collector that receives telemetry by OTLP over HTTP; defaults to $OTEL_EXPORTER_OTLP_ENDPOINT",
        "URL", parse=collector_url,
    ),
    Setting(
        "trace-ratio", (ROUTER,),
        "fraction (0 to 1) of requests without a trace context to trace; defaults to $OTEL_TRACES_SAMPLER, or 0",
        "RATIO", parse=parse_ratio, toml_type=float,
    ),
    Setting(
        "trace-rate", (ROUTER, AGENT), "maximum traces per second per tenant; 0 disables tracing", "N",
        parse=_parse_count,
        toml_type=int, default=TRACES_PER_SECOND,
    ),
    Setting("log-level", SERVERS, "lowest level to log: " + ", ".join(LOG_LEVELS), "LEVEL", parse=_parse_log_level,
            default="info"),
)  # fmt: skip

_SHARED_KEYS: Final = (
    "cluster", "join", "join-token", "join-token-file", "data", "tls-ca", "tls-cert", "tls-key", "plaintext",
    "otlp-endpoint", "log-level",
)  # fmt: skip
"""The keys that may come before the first table of the file, as defaults for the tables."""

CONFIG_HELP: Final = "read settings from this TOML file; variables and options override it"
SHOW_HELP: Final = "print the effective settings as TOML, with the source of each, and exit"


def settings_of(server: str) -> list[Setting]:
    return [setting for setting in SETTINGS if server in setting.servers]


def add_options(parser: argparse.ArgumentParser, server: str) -> None:
    """Add the server's options to the parser. Values stay strings, which :func:`configure` parses."""
    for setting in settings_of(server):
        if setting.secret:
            continue
        help_text = setting.help_of(server).replace("%", "%%")
        if setting.toml_type is bool:
            parser.add_argument(f"--{setting.name}", action="store_const", const="true", help=help_text)
        else:
            action = "append" if setting.repeatable else "store"
            parser.add_argument(f"--{setting.name}", action=action, metavar=setting.metavar, help=help_text)
    parser.add_argument("--config", metavar="FILE", help=CONFIG_HELP)
    parser.add_argument("--show-config", action="store_true", help=SHOW_HELP)


class Configuration(msgspec.Struct, frozen=True):
    """The effective settings of one server and the source of each, keyed by :attr:`Setting.attribute`."""

    server: str
    values: Mapping[str, Any]
    origins: Mapping[str, str]

    def __repr__(self) -> str:
        return without_secrets(f"Configuration({self.server!r}, {self.for_log()})")

    def missing(self) -> list[str]:
        """Return the options of the required settings that have no value."""
        given = {setting.name for setting in settings_of(self.server) if self.values[setting.attribute] is not None}
        needed = (setting for setting in settings_of(self.server) if setting.required)
        return [f"--{setting.name}" for setting in needed if given.isdisjoint((setting.name, *setting.alternatives))]

    def toml(self) -> str:
        """Return the settings, except secrets, as a TOML file that :func:`configure` can read from any directory."""
        lines = [f"[{self.server}]"]
        for setting in settings_of(self.server):
            value, origin = self.values[setting.attribute], self.origins[setting.attribute]
            if value is None or (setting.secret and not value):
                lines.append(f"# {setting.name} is not set: {setting.help_of(self.server)}")
            elif setting.secret:
                lines.append(f"# {setting.name} is set and not shown; {origin}")
            else:
                lines.append(f"{setting.name} = {_to_toml(_with_absolute_paths(setting, value))}  # {origin}")
        return "\n".join(lines).encode(errors="backslashreplace").decode()  # A path need not be valid UTF-8.

    def with_values(self, **values: Any) -> Configuration:
        return Configuration(self.server, {**self.values, **values}, self.origins)

    def environment(self, inherited: Mapping[str, str]) -> dict[str, str]:
        """Return ``inherited`` with the variables that give another process exactly these settings."""
        variables = dict(inherited)
        for setting in settings_of(self.server):
            name, value = setting.variable_of(self.server), self.values[setting.attribute]
            variables.pop(name, None)
            if value is not None:
                variables[name] = ",".join(value) if setting.repeatable else str(value)
        return variables

    def for_log(self) -> dict[str, Any]:
        """Return the settings that have a value, with secrets redacted, for the log."""
        values = {}
        for setting in settings_of(self.server):
            value = self.values[setting.attribute]
            if value is not None and (value or not setting.secret):
                values[setting.name] = REDACTED if setting.secret else _with_absolute_paths(setting, value)
        return values


def _with_absolute_paths(setting: Setting, value: Any) -> Any:
    """Return the value with its file paths made absolute."""
    if setting.map_path is None:
        return list(value) if setting.repeatable else value
    cwd = Path.cwd()
    absolute = [
        setting.map_path(str(item), lambda file: str(cwd / file)) for item in (value if setting.repeatable else [value])
    ]
    return absolute if setting.repeatable else absolute[0]


def _to_toml(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def configure(server: str, options: Mapping[str, Any], environment: Mapping[str, str] = os.environ) -> Configuration:
    """Combine a server's options, environment variables and configuration file. Raises :class:`SettingError`.

    ``options`` maps each :attr:`Setting.attribute` to a string, a list of strings, or None if the option was not given.
    Its key ``config`` names the file.
    """
    _check_variables(server, environment)
    file = options.get("config")
    try:
        path = parse_path(file) if file else None
    except ValueError as error:
        raise SettingError(f"argument --config: {error}") from None
    file_values = _read_file(path, server) if path else {}
    values, origins = {}, {}
    for setting in settings_of(server):
        value, origin = setting.default, "default"
        if path and setting.name in file_values:
            value, origin = _parse_file_value(setting, *file_values[setting.name], path), f"from {path}"
        variable = setting.variable_of(server)
        text = environment.get(variable)
        if text is not None and (clean_input(text) or setting.may_be_empty):
            texts = _split_list(text) if setting.repeatable else text
            value, origin = _parse_value(setting, texts, variable), f"from {variable}"
        if options.get(setting.attribute) is not None:
            value = _parse_value(setting, options[setting.attribute], f"argument --{setting.name}")
            origin = f"from --{setting.name}"
        values[setting.attribute], origins[setting.attribute] = value, origin
    is_default = server == ROUTER and origins["listen"] == "default"
    if is_default and values["cluster"] and (values["tls_cert"] or values["plaintext"]):
        values["listen"] = "[::]:8420"
    return Configuration(server, values, origins)


def apply_settings(
    parser: argparse.ArgumentParser, server: str, options: argparse.Namespace, unknown: list[str]
) -> Configuration:
    """Store the effective settings in ``options``. If they are invalid, exit with an argparse error."""
    try:
        configuration = configure(server, vars(options))
    except SettingError as error:
        parser.error(str(error))
    if configuration.missing() and not options.show_config:
        parser.error(f"the following arguments are required: {', '.join(configuration.missing())}")
    if unknown:
        parser.error(f"unrecognized arguments: {' '.join(unknown)}")
    vars(options).update(configuration.values)
    return configuration


def _split_list(text: str) -> list[str]:
    """Split a comma-separated variable. Quotes may surround the whole list or each item."""
    unquoted = clean_input(text)
    parts = (text if re.search(r"[\"']\s*,", unquoted) else unquoted).split(",")
    return [item for item in map(clean_input, parts) if item]


def _parse_value(setting: Setting, text: Any, source: str) -> Any:
    def parse(item: str) -> Any:
        return setting.parse(clean_input(item))

    try:
        return tuple(map(parse, text)) if setting.repeatable else parse(text)
    except ValueError as error:
        raise SettingError(f"{source}: {error}") from None


def _check_variables(server: str, environment: Mapping[str, str]) -> None:
    prefix = f"HOLDFAST_{server}_".upper()
    known = {setting.attribute.upper(): setting.variable_of(server) for setting in settings_of(server)}
    for name in environment:
        rest = name.removeprefix(prefix)
        if name.startswith(prefix) and name not in known.values() and not _IGNORED_VARIABLE_SUFFIX.fullmatch(rest):
            raise SettingError(f"unknown variable {name}{suggest_name(rest, known, known.__getitem__)}")


def _read_file(path: Path, server: str) -> dict[str, tuple[Any, str]]:
    """Return this server's values in the file, each with its place. Other servers' keys are validated too."""
    try:
        tables = parse_toml(path.read_bytes())
    except OSError as error:
        raise SettingError(f"argument --config: cannot read {path}: {error.strerror or error}") from None
    except ValueError as error:
        raise SettingError(f"{path} {error}") from None
    shared = {key: tables.pop(key) for key in _SHARED_KEYS if key in tables}
    for name, table in tables.items():
        if not isinstance(table, dict):
            if owners := [each for each in (server, *SERVERS) if name in (item.name for item in settings_of(each))]:
                raise SettingError(f"{path}: {name} is outside any table: put it below a line [{owners[0]}]")
            raise SettingError(f"{path}: there is no setting {name}{suggest_name(name, _SHARED_KEYS)}")
        if name not in SERVERS:
            hint = suggest_name(f"[{name}]", [f"[{item}]" for item in SERVERS])
            raise SettingError(f"{path}: there is no table [{name}]{hint}")
        known = [setting.name for setting in settings_of(name)]
        for key in table:
            if key not in known:
                raise SettingError(f"{path}: [{name}] has no setting {key}{_unknown_key_hint(key, known)}")
    if server == AGENT:  # It is a client of the cluster, and its TLS settings are only for its metrics.
        shared = {key: value for key, value in shared.items() if not key.startswith("tls-") and key != "plaintext"}
    own = {key: (value, f"{key} of [{server}]") for key, value in tables.get(server, {}).items()}
    return {key: (value, key) for key, value in shared.items()} | own


def _unknown_key_hint(key: str, known: list[str]) -> str:
    others = [f"[{server}]" for server in SERVERS if key in (setting.name for setting in settings_of(server))]
    return f": it belongs to {' and '.join(others)}" if others else suggest_name(key, known)


_TOML_TYPES: Final[Mapping[type, tuple[tuple[type, ...], str]]] = {
    str: ((str,), "a quoted string"),
    bool: ((bool,), "true or false"),
    int: ((int,), "an integer"),
    float: ((int, float), "a number"),
}


def _parse_file_value(setting: Setting, value: Any, place: str, path: Path) -> Any:
    source = f"{path}: {place}"
    types, expected = _TOML_TYPES[setting.toml_type]
    if setting.metavar == "SECONDS":
        types, expected = (*types, str), f'{expected} of seconds or a quoted duration such as "5min"'
    if setting.metavar == "SIZE":
        types, expected = (*types, str), f'{expected} of bytes or a quoted size such as "1GiB"'
    if setting.join_list:
        expected += " or a list of them"
        if isinstance(value, list) and all(isinstance(item, str) for item in value):
            if not value:
                return setting.default
            value = setting.join_list([clean_input(item) for item in value])
    items = value if setting.repeatable else [value]
    if not isinstance(items, list) or any(type(item) not in types for item in items):
        raise SettingError(f"{source} must be {'a list, each item ' if setting.repeatable else ''}{expected}")
    if "" in items and not setting.may_be_empty:
        raise SettingError(f"{source} is empty: leave it out")

    def resolve(file: str) -> str:
        return str(parse_path(file, path.absolute().parent))

    try:
        texts = [setting.map_path(item, resolve) if setting.map_path else str(item) for item in items]
    except ValueError as error:
        raise SettingError(f"{source}: {error}") from None
    return _parse_value(setting, texts if setting.repeatable else texts[0], source)
