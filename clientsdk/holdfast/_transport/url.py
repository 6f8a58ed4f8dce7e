"""Where the service is: ``holdfast://host:port,host:port`` (``holdfasts://`` with TLS), or the socket of this machine's
agent: ``holdfast+unix:///run/holdfast/agent.sock``."""

from __future__ import annotations

import codecs
import os
import re
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from holdfast._transport.discovery import Credentials, clusters_here
from holdfast._util.arguments import warn
from holdfast.errors import InvalidArgument
from holdfast.protocol.addresses import SET_BY_KUBERNETES
from holdfast.protocol.keys import split_key, typed_key

PORT_DEFAULT: Final = 8420
SOCKET_PATH_BYTES_MAX: Final = 107
"""Linux has no room for more."""
KEY: Final = "HOLDFAST_API_KEY"
KEY_FILE: Final = "HOLDFAST_API_KEY_FILE"
KEY_FILE_BYTES_MAX: Final = 4096
"""Of a file that holds one key of some 60 characters."""
VARIABLES: Final = frozenset(
    {
        *("HOLDFAST_URL", KEY, KEY_FILE, "HOLDFAST_CA", "HOLDFAST_OPERATOR_KEY", "HOLDFAST_HTTP_URL", "HOLDFAST_GRPC"),
        *("HOLDFAST_LOCK_NAME", "HOLDFAST_LOCK_TOKEN", "HOLDFAST_LOCK_ID", "HOLDFAST_LOCK_WINDOW"),
        *("HOLDFAST_REDIS_URL", "HOLDFAST_META_SILENCE_S", "HOLDFAST_AGENT_PASSED", "HOLDFAST_PURE_PYTHON"),
        "HOLDFAST_REPLAY_AS_PYTHON",
    }
)
"""All that any part of Holdfast reads or sets."""
_OF_OTHERS: Final = re.compile(rf"HOLDFAST_(TEST_.+|(NODE|ROUTER|AGENT)_.+|{SET_BY_KUBERNETES})")
"""Also what tests of programs call their own, and settings that servers check."""
_told: Final[set[str]] = set()


@dataclass(frozen=True, slots=True)
class Address:
    hosts: tuple[tuple[str, int], ...]
    """Of routers."""
    tls: bool
    agent: str = ""
    """The path of the agent's socket. Routers beside it serve while there is no agent."""

    @property
    def ways(self) -> list[tuple[str, int]]:
        """All that a client may connect to, the agent first; a port of 0 says that the host is a path."""
        return [*([(self.agent, 0)] if self.agent else []), *self.hosts]


def service_of(url: str | None, api_key: str | None) -> tuple[Address, str, str]:
    """Where the service is, the key to it, and the file of the authority to trust, empty for the usual ones.

    What was passed comes first, then the environment, then the cluster that ``holdfast up`` runs on this machine.
    Raises :class:`InvalidArgument`.
    """
    if api_key is None:
        api_key = key_of_environment()
        local = _local_cluster(url) if not api_key and url != "" else None
        if local is not None:
            return parse_url(local.url), local.api_key, "" if os.environ.get("HOLDFAST_CA") else local.authority
    address = parse_url(url)
    if address.agent and not api_key:
        return address, "", ""  # it may have one for us
    return address, key_of(api_key), ""


def _local_cluster(url: str | None) -> Credentials | None:
    """The one that runs here, at ``url`` or ``HOLDFAST_URL`` if that is said."""
    wanted = parse_url(url) if url or os.environ.get("HOLDFAST_URL") else None
    try:
        running = [local for local in clusters_here() if wanted in (None, parse_url(local.url))]
    except (OSError, RuntimeError):
        return None  # whoever has no home directory runs no cluster from it
    if len(running) > 1:
        urls = ", ".join(local.url for local in running)
        raise InvalidArgument(f"several clusters run on this machine: set HOLDFAST_URL to one of {urls}")
    return running[0] if running else None


def parse_url(url: str | None) -> Address:
    """Read a URL, or ``HOLDFAST_URL`` when there is none. Raises :class:`InvalidArgument` with what is wrong."""
    if not isinstance(url, str | None):
        raise InvalidArgument(f"a url is text, not {type(url).__name__}")
    text = _typed(url if url is not None else os.environ.get("HOLDFAST_URL", ""))
    if not text:
        raise InvalidArgument(
            "pass a url such as holdfast://127.0.0.1:8420, or set HOLDFAST_URL; a cluster that 'holdfast up' runs on "
            "this machine is found when neither URL nor key is set"
        )
    if split_key(text) is not None:
        raise InvalidArgument("what was given as the address of the service is an API key: are the two swapped?")
    scheme, _, rest = text.partition("://")
    if "@" in rest:
        # Not shown: what stands before the @ may well be a secret.
        raise InvalidArgument("the service URL must not contain a key: set HOLDFAST_API_KEY, or pass api_key")
    if scheme in ("http", "https", "grpc", "grpcs"):
        raise InvalidArgument(
            f"{text!r} is for callers of HTTP or gRPC. The SDK has a port of its own at the router, {PORT_DEFAULT} "
            "unless told otherwise: holdfast://host:port"
        )
    if scheme == "holdfast+unix":
        return _agent(rest, text)
    if scheme not in ("holdfast", "holdfasts") or not rest:
        raise InvalidArgument(f"{text!r} is not a service URL: write holdfast://host:port[,host:port]")
    hosts = tuple(_host(part.strip(), text) for part in rest.rstrip("/").split(","))
    return Address(hosts, scheme == "holdfasts")


def _agent(rest: str, url: str) -> Address:
    """``/path`` or ``/path,holdfast://host:port``."""
    path, _, routers = rest.partition(",")
    path = unquote(path)
    if not path.startswith("/"):
        raise InvalidArgument(f"{url!r} has no absolute socket path: write holdfast+unix:///run/agent.sock")
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        raise InvalidArgument(f"the path of a socket has at most {SOCKET_PATH_BYTES_MAX} bytes: {path}")
    if not routers:
        return Address((), tls=False, agent=path)
    address = parse_url(routers)
    if address.agent:
        raise InvalidArgument(f"{url!r} names two agents; there is one for a machine")
    return Address(address.hosts, address.tls, path)


def warn_of_unknown_variables() -> None:
    """Of each ``HOLDFAST_…`` that nothing reads, once in this process: most likely it is a slip of the pen."""
    for name in os.environ:
        if not name.startswith("HOLDFAST_") or name in VARIABLES or name in _told or _OF_OTHERS.fullmatch(name):
            continue
        _told.add(name)
        from difflib import get_close_matches  # noqa: PLC0415 - seldom needed

        # Without what all of them begin with, which would make every name look like every other.
        known = [variable.removeprefix("HOLDFAST_") for variable in sorted(VARIABLES)]
        meant = get_close_matches(name.removeprefix("HOLDFAST_"), known, 1)
        warn(f"Holdfast has no variable {name}" + (f": is HOLDFAST_{meant[0]} meant?" if meant else ""))


def _typed(value: str) -> str:
    """Without the spaces and quotes that shells and files of variables leave around a value."""
    return value.strip().strip("\"'").strip()


def _host(part: str, url: str) -> tuple[str, int]:
    if part.startswith("["):
        host, bracket, after = part[1:].partition("]")
        colon, port = after[:1], after[1:]
        right = bool(bracket) and _is_ipv6(host) and colon in ("", ":")
    elif part.count(":") > 1:
        host, colon, port = _bare_ipv6(part, url)
        right = _is_ipv6(host)
    else:
        host, colon, port = part.partition(":")
        right = bool(host)
    port = port if colon else str(PORT_DEFAULT)
    if not right or not _is_port(port):
        raise InvalidArgument(f"{part!r} in {url!r} is not host:port")
    return host, int(port)


def _bare_ipv6(part: str, url: str) -> tuple[str, str, str]:
    """Host, colon and port of an address of IPv6 without brackets, which may end in either."""
    host, colon, port = part.rpartition(":")
    if not _is_ipv6(part):
        return host, colon, port
    if len(port) == 4 and _is_port(port) and _is_ipv6(host):
        raise InvalidArgument(f"{part!r} in {url!r} can be read in two ways: write [{host}]:{port} or [{part}]")
    return part, "", ""


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 65536


def key_of(api_key: str | None) -> str:
    """The key, or that of the environment when there is none given. Raises :class:`InvalidArgument`."""
    key = typed_key(api_key, "api_key") if api_key is not None else key_of_environment()
    if not key:
        raise InvalidArgument("pass api_key, or set HOLDFAST_API_KEY, or name a file that holds it in " + KEY_FILE)
    return key


def key_of_environment() -> str:
    """``HOLDFAST_API_KEY``, else what the file named by ``HOLDFAST_API_KEY_FILE`` holds, else nothing."""
    key, file = typed_key(os.environ.get(KEY, ""), KEY), _typed(os.environ.get(KEY_FILE, ""))
    if key or not file:
        return key
    if split_key(file) is not None:
        raise InvalidArgument(f"{KEY_FILE} holds an API key, not the name of a file: set {KEY}")
    return key_of_file(file, KEY_FILE)


def key_of_file(file: str, source: str) -> str:
    """The key that a file holds; ``source`` is what names the file. Raises :class:`InvalidArgument`."""
    try:
        with Path(file).expanduser().open("rb") as opened:
            data = opened.read(KEY_FILE_BYTES_MAX)
    except (OSError, RuntimeError, ValueError) as error:
        raise InvalidArgument(f"{source} names {file}, which cannot be read: {error}") from None
    key = typed_key(_text(data), f"{file}, named by {source},")
    if not key:
        raise InvalidArgument(f"{source} names {file}, which is empty")
    return key


def _text(data: bytes) -> str:
    """A file as editors save it, or as ``>`` of PowerShell does: in UTF-16."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif b"\0" in data:
        encoding = "utf-16-be" if data.startswith(b"\0") else "utf-16-le"
    else:
        encoding = "utf-8"
    return data.decode(encoding, "replace")
