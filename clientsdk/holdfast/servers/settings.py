"""All settings of nodes, routers and the agent, each declared once: as an option, a variable and a line of a TOML file.

An option wins over a variable, and a variable over the file.
"""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import json
import os
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from holdfast.protocol.addresses import SET_BY_KUBERNETES, split_address
from holdfast.protocol.agent import IDLE_LOCKS, MAX_HOLD_MS_DEFAULT, MAX_HOLD_MS_MAX
from holdfast.protocol.characters import PYTHONS
from holdfast.protocol.keys import split_key
from holdfast.protocol.limits import META_SILENCE_S, TRACES_PER_SECOND
from holdfast.protocol.redact import REDACTED

NODE, ROUTER, AGENT = SERVERS = ("node", "router", "agent")
LOG_LEVELS: Final = ("debug", "info", "warning", "error")
_NO_SETTING: Final = re.compile(f"PASSED|{SET_BY_KUBERNETES}")
"""What an agent leaves for its next run, too."""


class SettingError(ValueError):
    """Settings cannot be used; the message names the place and the cure."""


# What a value may be. Each reads text and raises ValueError that says what is wrong.


def listening_address(text: str) -> str:
    host, port = split_address(text, port_min=0)
    return f"{host}:{port}"


def reachable_address(text: str) -> str:
    host, port = split_address(text)
    if is_wildcard(host):
        raise ValueError(f"nobody can connect to {text}: name the HOST:PORT at which others reach the node")
    return f"{host}:{port}"


def is_wildcard(host: str) -> bool:
    """Whether it stands for all addresses of a machine."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_unspecified
    with contextlib.suppress(OSError):
        return socket.inet_aton(host) == bytes(4)  # "0" and the like
    return False


def _flag(text: str) -> bool:
    try:
        return {"true": True, "1": True, "yes": True, "false": False, "0": False, "no": False}[text.lower()]
    except KeyError:
        raise ValueError(f"{text!r} is neither true nor false") from None


def _seconds(above: float, most: float = float("inf")) -> Callable[[str], float]:
    def read(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            raise ValueError(f"{text!r} is not a number of seconds") from None
        if not above < value <= most or value == float("inf"):
            upper = f" and at most {most:g} s" if most < float("inf") else ""
            raise ValueError(f"{text} is not a time above {above:g} s{upper}")
        return value

    return read


def _count(text: str) -> int:
    if not (text.isascii() and text.isdecimal()):
        raise ValueError(f"{text!r} is not a whole number of 0 or more")
    return int(text)


def ratio(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 <= float(text) <= 1:
            return float(text)
    raise ValueError(f"{text!r} is not a number from 0 to 1, such as 0.01 for one in a hundred")


def collector_url(text: str) -> str:
    if "@" in text or "?" in text:
        raise ValueError(
            "settings are logged, so the URL takes no credentials or query: use OTEL_EXPORTER_OTLP_HEADERS"
        )
    with contextlib.suppress(ValueError):
        url = urlsplit(text)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0:
            if url.path.endswith(("/v1/traces", "/v1/metrics")):
                return text.rpartition("/v1/")[0]
            return text
    raise ValueError(f"{text!r} is not the URL of a collector, such as http://localhost:4318")


def _mode(text: str) -> str:
    if not re.fullmatch("0?[0-7]{1,3}", text) or not int(text, 8):
        raise ValueError(f"{text!r} is not a file mode such as 660")
    return text


def _key_file(text: str) -> str:
    uid, colon, file = text.partition(":")
    if split_key(file or text) is not None:
        raise ValueError("it takes the file of an API key, UID:FILE, and not the key itself")
    if not (colon and file and uid.isascii() and uid.isdecimal()):
        raise ValueError(f"{text!r} is not a user's number and the file of an API key, UID:FILE")
    return text


def _log_level(text: str) -> str:
    if text.lower() not in LOG_LEVELS:
        raise ValueError(f"{text!r} is none of {', '.join(LOG_LEVELS)}")
    return text.lower()


def _python(text: str) -> str:
    version = ".".join(text.split(".")[:2])
    if version not in PYTHONS:
        raise ValueError(f"the version of Python must be one of {', '.join(PYTHONS)}, got {text!r}")
    return version


def _file_of(text: str, place: Callable[[str], str]) -> str:
    return place(text)


def _key_file_of(text: str, place: Callable[[str], str]) -> str:
    uid, colon, file = text.partition(":")
    return f"{uid}:{place(file)}" if colon and file else text


class Setting(msgspec.Struct, frozen=True):
    name: str
    """In the file; the option is ``--NAME``."""
    servers: tuple[str, ...]
    help: str
    """``{server}`` stands for the one that is asked."""
    metavar: str = ""
    read: Callable[[str], Any] = str
    of: type = str
    """What the file has to say: text, a number or true and false."""
    default: Any = None
    several: bool = False
    required: bool = False
    may_be_empty: bool = False
    """Whether an empty text says something. An empty variable is else one that is not set."""
    variable: str = ""
    """Where it is not made of the server and the name, as ``HOLDFAST_NODE_DATA`` is."""
    secret: bool = False
    """Never shown, and without an option, which all users of the machine could see."""
    placed: Callable[[str, Callable[[str], str]], str] | None = None
    """Of values that name files: the value with another path, which the function makes of the one that it has."""

    @property
    def attribute(self) -> str:
        return self.name.replace("-", "_")

    def variable_of(self, server: str) -> str:
        return self.variable or f"HOLDFAST_{server}_{self.attribute}".upper()

    def help_of(self, server: str) -> str:
        text = self.help.format(server=server)
        if self.required:
            return f"{text} (required)"
        return text if self.default in (None, False, (), "") else f"{text} (default: {self.default})"


def _file(name: str, servers: tuple[str, ...], help: str, **more: Any) -> Setting:  # noqa: A002 - as its field
    return Setting(name, servers, help, "FILE", read=Path, placed=_file_of, **more)


SETTINGS: Final = (
    Setting(
        "data", (NODE,), "the node's data directory, as formed", "DIR", read=Path, placed=_file_of, required=True
    ),
    _file("formation", (ROUTER,), "the cluster's formation.json", required=True),
    Setting("listen", (NODE,), "if it is not the formation's address", "HOST:PORT", read=listening_address),
    Setting("listen", (ROUTER,), "where SDKs connect", "HOST:PORT", default="127.0.0.1:8420"),
    Setting(
        "advertise", (NODE,), "where others find it, if that is not where it listens", "HOST:PORT",
        read=reachable_address,
    ),
    Setting(
        "replay-as-python", (NODE,),
        "the version of Python under which a release up to 0.4.0 last ran on this data, such as 3.11",
        "VERSION", read=_python, variable="HOLDFAST_REPLAY_AS_PYTHON",
    ),
    Setting("metrics", (NODE, AGENT), "serve /metrics for Prometheus there", "HOST:PORT", read=listening_address),
    Setting(
        "http", (ROUTER,), "for HTTP; default: the port after --listen's; '' for off", "HOST:PORT", may_be_empty=True
    ),
    Setting(
        "grpc", (ROUTER,), "for gRPC; default: two after --listen's port; '' for off", "HOST:PORT", may_be_empty=True
    ),
    Setting("cors-origin", (ROUTER,), "of pages that may use HTTP; repeatable", "ORIGIN", several=True, default=()),
    _file("tls-cert", (NODE, ROUTER), "certificate chain of this {server}, PEM"),
    _file("tls-key", (NODE, ROUTER), "its key, PEM"),
    _file("tls-client-ca", (ROUTER,), "clients must show a certificate of this authority"),
    _file("tls-ca", (NODE,), "authority of this cluster's nodes and routers"),
    _file("tls-ca", (ROUTER,), "authority of the nodes; connections to them then use TLS"),
    _file("tls-peer-cert", (ROUTER,), "to show to nodes, if not --tls-cert"),
    _file("tls-peer-key", (ROUTER,), "its key, PEM"),
    Setting(
        "plaintext", (NODE,), "listen without TLS where other machines can connect", read=_flag, of=bool, default=False
    ),
    Setting(
        "plaintext", (ROUTER,), "allow connections with other machines without TLS", read=_flag, of=bool, default=False
    ),
    Setting(
        "meta-silence", (ROUTER,), "admit nothing new when the meta group was not heard for so long", "SECONDS",
        read=_seconds(0), of=float, default=META_SILENCE_S, variable="HOLDFAST_META_SILENCE_S",
    ),
    Setting(
        "redis-url", (ROUTER,),
        "a Redis through which routers share rates. No option has it, because all users can see those",
        "URL", default="", secret=True, may_be_empty=True, variable="HOLDFAST_REDIS_URL",
    ),
    Setting("url", (AGENT,), "of the routers: holdfast://HOST:PORT[,HOST:PORT]", "URL", variable="HOLDFAST_URL"),
    _file("ca", (AGENT,), "authorities to trust with TLS", variable="HOLDFAST_CA"),
    Setting(
        "listen", (AGENT,),
        "the agent's socket; else that of the URL, or holdfast-agent.sock in $XDG_RUNTIME_DIR, or "
        "/run/holdfast/agent.sock", "PATH", read=Path, placed=_file_of,
    ),
    Setting("mode", (AGENT,), "who may connect: the mode of the socket", "OCTAL", read=_mode, default="600"),
    Setting(
        "key-file", (AGENT,), "processes of this user may do without a key: FILE holds theirs; repeatable", "UID:FILE",
        read=_key_file, several=True, default=(), placed=_key_file_of,
    ),
    Setting(
        "idle-locks", (AGENT,), "free locks kept for the next process that asks, of each API key", "N", read=_count,
        of=int, default=IDLE_LOCKS,
    ),
    Setting(
        "max-hold", (AGENT,), "how long a stopped process keeps its locks", "SECONDS",
        read=_seconds(0, MAX_HOLD_MS_MAX / 1000), of=float, default=MAX_HOLD_MS_DEFAULT // 1000,
    ),
    _file("tls-cert", (AGENT,), "certificate chain for /metrics, PEM"),
    _file("tls-key", (AGENT,), "its key, PEM"),
    _file("tls-ca", (AGENT,), "whoever asks for /metrics must show a certificate of this authority"),
    Setting(
        "plaintext", (AGENT,), "serve /metrics without TLS where other machines can connect", read=_flag, of=bool,
        default=False,
    ),
    Setting(
        "otlp-endpoint", SERVERS,
        "send telemetry to this collector, by OTLP over HTTP; else to $OTEL_EXPORTER_OTLP_ENDPOINT, if that is set",
        "URL", read=collector_url,
    ),
    Setting(
        "trace-ratio", (ROUTER,),
        "the part of requests without a trace context to trace, 0 to 1; else by $OTEL_TRACES_SAMPLER, or none",
        "RATIO", read=ratio, of=float,
    ),
    Setting(
        "trace-rate", (ROUTER, AGENT), "traces a second of one tenant at most; 0 turns tracing off", "N", read=_count,
        of=int, default=TRACES_PER_SECOND,
    ),
    Setting("log-level", SERVERS, "log messages from this level on: " + ", ".join(LOG_LEVELS), "LEVEL", read=_log_level,
            default="info"),
)  # fmt: skip

CONFIG_HELP: Final = "a TOML file with settings; variables and options win over it"
SHOW_HELP: Final = "print the settings in force as TOML, say where each comes from, and end"


def settings_of(server: str) -> list[Setting]:
    return [setting for setting in SETTINGS if server in setting.servers]


def add_options(parser: argparse.ArgumentParser, server: str) -> None:
    """All options as text, which :func:`configure` reads as it does variables and the file."""
    for setting in settings_of(server):
        if setting.secret:
            continue
        described = setting.help_of(server).replace("%", "%%")
        if setting.of is bool:
            parser.add_argument(f"--{setting.name}", action="store_const", const="true", help=described)
        else:
            action = "append" if setting.several else "store"
            parser.add_argument(f"--{setting.name}", action=action, metavar=setting.metavar, help=described)
    parser.add_argument("--config", metavar="FILE", help=CONFIG_HELP)
    parser.add_argument("--show-config", action="store_true", help=SHOW_HELP)


class Configuration(msgspec.Struct, frozen=True):
    """The settings in force of one server, by :attr:`Setting.attribute`, and where each comes from."""

    server: str
    values: Mapping[str, Any]
    origins: Mapping[str, str]

    def missing(self) -> list[str]:
        """Options that are required and were not said in any way."""
        needed = (setting for setting in settings_of(self.server) if setting.required)
        return [f"--{setting.name}" for setting in needed if self.values[setting.attribute] is None]

    def toml(self) -> str:
        """For :func:`configure`, from wherever it is read, but for secrets."""
        lines = [f"[{self.server}]"]
        for setting in settings_of(self.server):
            value, origin = self.values[setting.attribute], self.origins[setting.attribute]
            if value is None or (setting.secret and not value):
                lines.append(f"# {setting.name} is not set: {setting.help_of(self.server)}")
            elif setting.secret:
                lines.append(f"# {setting.name} is set and not shown; {origin}")
            else:
                lines.append(f"{setting.name} = {_toml(_whole(setting, value))}  # {origin}")
        return "\n".join(lines)

    def shown(self) -> dict[str, Any]:
        """What was set, for the log."""
        found = {}
        for setting in settings_of(self.server):
            value = self.values[setting.attribute]
            if value is not None and (value or not setting.secret):
                found[setting.name] = REDACTED if setting.secret else _whole(setting, value)
        return found


def _whole(setting: Setting, value: Any) -> Any:
    """Files with their whole path."""
    if setting.placed is None:
        return list(value) if setting.several else value
    here = Path.cwd()
    whole = [setting.placed(str(one), lambda file: str(here / file)) for one in (value if setting.several else [value])]
    return whole if setting.several else whole[0]


def _toml(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def configure(server: str, options: Mapping[str, Any], environment: Mapping[str, str] = os.environ) -> Configuration:
    """``options``: text, or several, by :attr:`Setting.attribute`, None for what was not given; ``config`` names the
    file. Raises :class:`SettingError`."""
    _check_variables(server, environment)
    file = options.get("config")
    said = _read_file(Path(file), server) if file else {}
    values, origins = {}, {}
    for setting in settings_of(server):
        value, origin = setting.default, "default"
        if setting.name in said:
            value, origin = _from_file(setting, said[setting.name], Path(file or ""), server), f"from {file}"
        variable = setting.variable_of(server)
        text = environment.get(variable)
        if text or (text is not None and setting.may_be_empty):
            texts = [part.strip() for part in text.split(",") if part.strip()] if setting.several else text
            value, origin = _read(setting, texts, variable), f"from {variable}"
        if options.get(setting.attribute) is not None:
            value = _read(setting, options[setting.attribute], f"argument --{setting.name}")
            origin = f"from --{setting.name}"
        values[setting.attribute], origins[setting.attribute] = value, origin
    return Configuration(server, values, origins)


def apply(
    parser: argparse.ArgumentParser, server: str, options: argparse.Namespace, unknown: list[str]
) -> Configuration:
    """Put the settings in force into ``options``. Ends the process as argparse does if they cannot be used."""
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


def _read(setting: Setting, text: Any, source: str) -> Any:
    try:
        return tuple(setting.read(one) for one in text) if setting.several else setting.read(text)
    except ValueError as error:
        raise SettingError(f"{source}: {error}") from None


def _check_variables(server: str, environment: Mapping[str, str]) -> None:
    begin = f"HOLDFAST_{server}_".upper()
    known = {setting.attribute.upper(): setting.variable_of(server) for setting in settings_of(server)}
    for name in environment:
        rest = name.removeprefix(begin)
        if name.startswith(begin) and name not in known.values() and not _NO_SETTING.fullmatch(rest):
            raise SettingError(f"no setting has the variable {name}{_nearest(rest, known, known.__getitem__)}")


def _read_file(path: Path, server: str) -> dict[str, Any]:
    """What it says for this server. The names for others are checked, too."""
    import tomllib  # noqa: PLC0415 - most servers have no file

    try:
        raw = path.read_bytes()
        tables = tomllib.loads(raw.decode("utf-8-sig"))
    except OSError as error:
        raise SettingError(f"argument --config: cannot read {path}: {error.strerror or error}") from None
    except UnicodeDecodeError:
        raise SettingError(f"{path} is not in UTF-8: save it in that encoding") from None
    except tomllib.TOMLDecodeError as error:
        raise SettingError(f"{path} is not valid TOML: {error}") from None
    for name, table in tables.items():
        if not isinstance(table, dict):
            raise SettingError(f"{path}: {name} is outside any table: put it below a line [{server}]")
        if name not in SERVERS:
            near = _nearest(f"[{name}]", [f"[{one}]" for one in SERVERS])
            raise SettingError(f"{path}: there is no table [{name}]{near}")
        known = [setting.name for setting in settings_of(name)]
        for key in table:
            if key not in known:
                raise SettingError(f"{path}: [{name}] has no setting {key}{_whose(key, known)}")
    found: dict[str, Any] = tables.get(server, {})
    return found


def _whose(key: str, known: list[str]) -> str:
    others = [f"[{server}]" for server in SERVERS if key in (setting.name for setting in settings_of(server))]
    return f": it belongs to {' and '.join(others)}" if others else _nearest(key, known)


def _nearest(name: str, known: Iterable[str], shown: Callable[[str], str] = str) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 - seldom needed

    near = get_close_matches(name, list(known), 1)
    return f": is {shown(near[0])} meant?" if near else f"; there are {', '.join(map(shown, known))}"


_IN_FILE: Final[Mapping[type, tuple[tuple[type, ...], str]]] = {
    str: ((str,), "text in quotes"),
    bool: ((bool,), "true or false"),
    int: ((int,), "a whole number"),
    float: ((int, float), "a number"),
}


def _from_file(setting: Setting, value: Any, path: Path, server: str) -> Any:
    source = f"{path}: {setting.name} of [{server}]"
    kinds, meant = _IN_FILE[setting.of]
    said = value if setting.several else [value]
    if not isinstance(said, list) or any(type(one) not in kinds for one in said):
        raise SettingError(f"{source} has to be {'a list of ' if setting.several else ''}{meant}")
    if "" in said and not setting.may_be_empty:
        raise SettingError(f"{source} is empty: leave it out")

    def place(file: str) -> str:
        return str(path.absolute().parent / os.path.expanduser(file))

    texts = [setting.placed(one, place) if setting.placed else str(one) for one in said]
    return _read(setting, texts if setting.several else texts[0], source)
