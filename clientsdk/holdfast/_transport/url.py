"""Parses the service URL and finds the API key.

A URL names routers, as in ``holdfast://host:port,host:port`` (``holdfasts://`` with TLS), or the local agent's socket,
as in ``holdfast+unix:///run/holdfast/agent.sock``. Routers may be followed by ``?order=fixed``.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

from holdfast._transport.api_keys import FileKey, follow_file
from holdfast._transport.discovery import Credentials, clusters_here
from holdfast._util.arguments import warn
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.redact import contains_api_key, quoted
from holdfast_common.protocol.security.api_keys import parse_api_key, split_key
from holdfast_common.protocol.text.addresses import SET_BY_KUBERNETES, parse_host_port
from holdfast_common.protocol.text.values import clean_input, parse_path, read_env

PORT_DEFAULT: Final = 8420
SOCKET_PATH_BYTES_MAX: Final = 107
"""Linux's limit for the path of a Unix socket."""
KEY: Final = "HOLDFAST_API_KEY"
KEY_FILE: Final = "HOLDFAST_API_KEY_FILE"
HELD_BY: Final = "HOLDFAST_HELD_BY"
VARIABLES: Final = frozenset(
    {
        *("HOLDFAST_URL", KEY, KEY_FILE, "HOLDFAST_CA", "HOLDFAST_OPERATOR_KEY", "HOLDFAST_HTTP_URL", "HOLDFAST_GRPC"),
        *("HOLDFAST_LOCK_NAME", "HOLDFAST_LOCK_TOKEN", "HOLDFAST_LOCK_ID", "HOLDFAST_LOCK_WINDOW"),
        *("HOLDFAST_REDIS_URL", "HOLDFAST_META_SILENCE_S", "HOLDFAST_AGENT_PASSED", "HOLDFAST_PURE_PYTHON"),
        *(
            "HOLDFAST_CERT",
            "HOLDFAST_CHILD",
            "HOLDFAST_CERT_KEY",
            "HOLDFAST_LOCUST_CERT",
            "HOLDFAST_LOCUST_CERT_KEY",
            "HOLDFAST_COMPILE",
            "HOLDFAST_INIT_CONFIG",
            "HOLDFAST_REPLAY_AS_PYTHON",
            "HOLDFAST_PROCESS",
            "HOLDFAST_RESP_URL",
            HELD_BY,
        ),
    }
)
"""The environment variables that any part of Holdfast reads or sets."""
_IGNORED_VARIABLES: Final = re.compile(rf"HOLDFAST_(TEST_.+|(NODE|ROUTER|AGENT)_.+|{SET_BY_KUBERNETES})")
"""The environment variables that never cause an "unknown variable" warning.

These are the variables of tests, those set by Kubernetes, and the settings that servers check themselves.
"""
_warned: Final[set[str]] = set()
"""The unknown variables that have caused a warning (lock-free)."""


@dataclass(frozen=True, slots=True)
class Address:
    hosts: tuple[tuple[str, int], ...]
    """The host and port of each router."""
    tls: bool
    agent: str = ""
    """The path of the agent's socket. If routers are given too, they are used while the agent is unavailable."""
    is_ordered: bool = False
    """Whether clients prefer the routers in the order of ``hosts``. Otherwise each client shuffles them."""

    @property
    def endpoints(self) -> list[tuple[str, int]]:
        """Every address that a client may connect to, the agent first. Port 0 means that the host is a socket path."""
        return [*([(self.agent, 0)] if self.agent else []), *self.hosts]


def service_of(url: str | None, api_key: str | None) -> tuple[Address, str, str]:
    """Return the service address, the API key and the CA file. An empty CA file means the default CAs.

    Arguments take precedence over the environment, and the environment over a cluster that ``holdfast up`` runs on this
    machine. Raise :class:`InvalidArgument` if a value is missing or invalid.
    """
    if api_key is None:
        api_key = key_of_environment()
        local = _local_cluster(url) if not api_key and url != "" else None
        if local is not None:
            return parse_url(local.url), local.api_key, "" if read_env("HOLDFAST_CA") else local.authority
    address = parse_url(url)
    if address.agent and not api_key:
        return address, "", ""  # The agent may have a key file for this user.
    return address, key_of(api_key), ""


def _local_cluster(url: str | None) -> Credentials | None:
    """Return the local ``holdfast up`` cluster, if there is one. It must match ``url`` or ``HOLDFAST_URL`` if either is
    set."""
    wanted = parse_url(url) if url or read_env("HOLDFAST_URL") else None
    try:
        running = [local for local in clusters_here() if wanted in (None, parse_url(local.url))]
    except (OSError, RuntimeError):
        return None  # Without a home directory there is no state directory to search.
    if len(running) > 1:
        urls = ", ".join(local.url for local in running)
        raise InvalidArgument(f"several clusters run on this machine: set HOLDFAST_URL to one of {urls}")
    return running[0] if running else None


def parse_url(url: str | None) -> Address:
    """Parse ``url``, or ``HOLDFAST_URL`` if it is None. Raise :class:`InvalidArgument` if the URL is invalid."""
    if not isinstance(url, str | None):
        raise InvalidArgument(f"url must be a string, got {type(url).__name__}")
    text = (clean_input(url) if url is not None else read_env("HOLDFAST_URL")).strip("\"' ")
    if not text:
        raise InvalidArgument(
            "pass a url such as holdfast://127.0.0.1:8420, or set HOLDFAST_URL; a cluster that 'holdfast up' runs on "
            "this machine is found when neither URL nor key is set"
        )
    if split_key(text) is not None:
        raise InvalidArgument("the service URL looks like an API key: are url and api_key swapped?")
    scheme, _, rest = text.partition("://")
    scheme = scheme.lower()
    if "@" in text or contains_api_key(text):
        # Do not include the URL in the message, because it may contain a secret.
        raise InvalidArgument("the service URL must not contain a key: set HOLDFAST_API_KEY, or pass api_key")
    if scheme in ("http", "https", "grpc", "grpcs"):
        raise InvalidArgument(
            f"{quoted(text)} is an HTTP or gRPC URL. The SDK uses a separate router port ({PORT_DEFAULT} by default): "
            "write holdfast://host:port"
        )
    if scheme == "holdfast+unix":
        return _parse_agent_url(rest, text)
    if scheme not in ("holdfast", "holdfasts") or not rest:
        raise InvalidArgument(f"{quoted(text)} is not a service URL: write holdfast://host:port[,host:port]")
    rest, has_query, query = rest.partition("?")
    if has_query and query not in ("order=fixed", "order=random"):
        raise InvalidArgument(
            f"the query after host:port[,host:port] must be order=fixed or order=random, got {quoted(text)}"
        )
    hosts = tuple(_parse_host(part.strip(), text) for part in rest.rstrip("/").split(","))
    return Address(hosts, scheme == "holdfasts", is_ordered=query == "order=fixed")


def _parse_agent_url(rest: str, url: str) -> Address:
    """Parse the rest of an agent URL, which is ``/path`` or ``/path,holdfast://host:port``."""
    path, _, routers = rest.partition(",")
    path = unquote(path, errors="surrogateescape")
    if not path.startswith("/"):
        raise InvalidArgument(f"{quoted(url)} has no absolute socket path: write holdfast+unix:///run/agent.sock")
    try:
        parse_path(path)
    except ValueError as error:
        raise InvalidArgument(f"the agent's socket {error}") from None
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        raise InvalidArgument(f"the socket path must be at most {SOCKET_PATH_BYTES_MAX} bytes, got {path}")
    if not routers:
        return Address((), tls=False, agent=path)
    address = parse_url(routers)
    if address.agent:
        raise InvalidArgument(f"{quoted(url)} names two agents, but a client can use only one")
    return Address(address.hosts, address.tls, path, address.is_ordered)


def is_held_by_agent(held_by: object) -> bool:
    """Interpret the ``held_by`` argument of ``connect``, or ``HOLDFAST_HELD_BY`` if it is None."""
    source, value = ("held_by", held_by) if held_by is not None else (HELD_BY, read_env(HELD_BY) or "client")
    if value not in ("client", "agent"):
        raise InvalidArgument(f"{source} must be 'client' or 'agent', got {quoted(str(value))}")
    return value == "agent"


def warn_of_unknown_variables() -> None:
    """Warn once per process about each unknown ``HOLDFAST_…`` variable, which is most likely a typo."""
    for name in os.environ:
        if (
            not name.startswith("HOLDFAST_")
            or name in VARIABLES
            or name in _warned
            or _IGNORED_VARIABLES.fullmatch(name)
        ):
            continue
        _warned.add(name)
        from difflib import get_close_matches  # noqa: PLC0415 - rarely needed

        # Compare without the common prefix, which would make all names look similar.
        known = [variable.removeprefix("HOLDFAST_") for variable in sorted(VARIABLES)]
        matches = get_close_matches(name.removeprefix("HOLDFAST_"), known, 1)
        warn(f"Holdfast has no variable {name}" + (f": did you mean HOLDFAST_{matches[0]}?" if matches else ""))


def _parse_host(part: str, url: str) -> tuple[str, int]:
    if re.search(r"[/?#]", part):
        raise InvalidArgument(f"{quoted(url)} is not host:port[,host:port] after one scheme: it has a path or a query")
    try:
        host, port = parse_host_port(part, port_default=PORT_DEFAULT)
    except ValueError as error:
        raise InvalidArgument(f"in {quoted(url)}, {error}".replace("HOST:PORT", "host:port")) from None
    if part.startswith("[") and ":" not in host:
        raise InvalidArgument(f"in {quoted(url)}, {quoted(part)} is not host:port: brackets are for IPv6 addresses")
    return host, port


def key_of(api_key: str | None) -> str:
    """Return ``api_key``, or the key from the environment if it is None. Raise :class:`InvalidArgument` if there is no
    key."""
    if isinstance(api_key, FileKey):
        return api_key
    key = parse_api_key(api_key, "api_key") if api_key is not None else key_of_environment()
    if not key:
        raise InvalidArgument(f"no API key: pass api_key, or set {KEY} or {KEY_FILE}")
    return key


def key_of_environment() -> str:
    """Return ``HOLDFAST_API_KEY``, or else the key in ``HOLDFAST_API_KEY_FILE``, or else an empty string."""
    key, file = parse_api_key(os.environ.get(KEY, ""), KEY), read_env(KEY_FILE)
    if key or not file:
        return key
    if contains_api_key(file) and not os.path.lexists(file):
        raise InvalidArgument(f"{KEY_FILE} must be a file path, got an API key: set {KEY} instead")
    return follow_file(file, KEY_FILE)
