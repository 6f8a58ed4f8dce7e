"""Chooses the addresses of a node whose settings leave them open."""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import logging
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast_common.protocol.security.cluster_names import contradicts
from holdfast_common.protocol.text.addresses import join_address, split_address
from holdfast_common.servers.settings import SettingError, is_wildcard
from holdfast_shard.formation import load_directory, open_directory
from holdfast_shard.siblings import shift_port

NODE_PORT: Final = 7001
ALL_INTERFACES: Final = "::"

log = logging.getLogger("holdfast.node")


def choose_addresses(
    options: argparse.Namespace, directory: Path | None, port_offset: int = 0
) -> tuple[str | None, str | None]:
    """Return the addresses to listen on and to advertise. Reject the data directory of another cluster.

    ``directory`` is complete, if it is given. It may be that of a sibling whose port is higher by ``port_offset``.
    """
    listen, advertise, recorded, is_named = options.listen, options.advertise, None, bool(options.cluster)
    seeds = options.join.split(",") if options.join else []
    if directory is not None:
        with contextlib.closing(open_directory(directory)) as disk:
            formation, record = load_directory(disk)
        if contradicts(options.cluster, formation.name):
            raise SettingError(f"{directory} belongs to cluster {formation.name}, not {options.cluster}")
        recorded = shift_port(record.address, -port_offset) if port_offset else record.address
        is_named = is_named and bool(formation.chosen_name)
    if is_named or (listen and not advertise and is_wildcard(split_address(listen, port_min=0)[0])):
        return default_addresses(listen, advertise, seeds)
    if (address := listen or (advertise if seeds else None) or recorded) is None:
        return None, advertise
    widened = reachable_listen_address(address, may_widen=not listen and bool(options.tls_cert or options.plaintext))
    return (widened, advertise or address) if widened != address else (address, advertise)


def default_addresses(listen: str | None, advertise: str | None, seeds: Sequence[str]) -> tuple[str, str | None]:
    """Return ``listen`` and ``advertise`` for a node of a named cluster, whose hosts may share their settings."""
    if listen is None:
        advertise = advertise or _own_address(seeds, None)
        host, port = split_address(advertise)
        return advertise if _is_loopback(host) else join_address(ALL_INTERFACES, port), advertise
    host, port = split_address(listen, port_min=0)
    return listen, advertise or (_own_address(seeds, port) if is_wildcard(host) else None)


def reachable_listen_address(address: str, *, may_widen: bool) -> str:
    """Return where to listen so that other machines reach ``address``, and warn if that is not allowed.

    Debian and Ubuntu resolve a machine's own name to 127.0.1.1, while other machines resolve it to its real address.
    """
    host, port = split_address(address, port_min=0)
    found = [] if _is_loopback(host) else _resolve(host)
    if not found or not all(map(_is_loopback, found)):
        return address
    if may_widen:
        return join_address(ALL_INTERFACES, port)
    advice = f"to accept other machines, use TLS or --plaintext, with --listen [::]:{port} --advertise {address}"
    log.warning("the node's name resolves only to a loopback address", extra={"host": host, "advice": advice})
    return address


def _own_address(seeds: Sequence[str], port: int | None) -> str:
    """Return the entry of ``seeds`` that stands for this machine, or else the host name.

    The other servers are known to reach that entry, whereas they may be unable to resolve the host name.
    """
    name = socket.gethostname()
    entries = [entry for entry in map(split_address, seeds) if port in (None, entry[1])]
    own = [entry for entry in entries if _is_local(entry[0])]
    if len(own) != 1:
        # Behind address translation, or before its name is registered, a machine recognizes only the name.
        own = [entry for entry in entries if _is_same_name(entry[0], name)]
    return join_address(*own[0]) if len(own) == 1 else join_address(name, port or NODE_PORT)


def _is_same_name(first: str, second: str) -> bool:
    """Return whether the names are equal, or one is the other without its domain."""
    short, full = sorted((first.lower().removesuffix("."), second.lower().removesuffix(".")), key=len)
    return full == short or full.startswith(f"{short}.")


def _is_local(host: str) -> bool:
    """Return whether a host stands for this machine alone."""
    found = _resolve(host)
    for address in found:
        try:
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
                probe.bind((address, 0))
        except OSError:
            return False
    return bool(found)


def _is_loopback(host: str) -> bool:
    """Return whether a host is meant for this machine only, whatever a resolver says."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().removesuffix(".").rpartition(".")[2] in ("localhost", "ip6-localhost")


def _resolve(host: str) -> list[str]:
    try:
        return [str(entry[4][0]) for entry in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []
