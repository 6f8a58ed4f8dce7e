"""Runs several routers as one service (``processes``), on the same ports."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Final

from holdfast_common.protocol.text.addresses import join_address, split_address
from holdfast_common.servers.listening import reserve_port
from holdfast_common.servers.processes.parent import Parent
from holdfast_common.servers.settings import Configuration
from holdfast_common.servers.startup import cannot_listen

PORT_SETTINGS: Final = ("listen", "http", "grpc", "resp", "ready")
SILENT_S_MAX: Final = 30.0
"""The time after which a hung router is killed. Health checks reach it only now and then, so they cannot find it."""


async def run_routers(configuration: Configuration, options: Mapping[str, str]) -> int:
    """Reserve the ports in ``options``, run the routers, and return the exit code.

    Raises what :func:`cannot_listen` returns if another program, such as a second service, has one of the ports.
    """
    addresses = {name: options[name] for name in PORT_SETTINGS}
    with ExitStack() as reservations:
        for name, address in addresses.items():
            if address:
                host, port = split_address(address, port_min=0)
                try:
                    addresses[name] = join_address(host, await reserve_port(host, port, reservations))
                except (OSError, UnicodeError) as error:
                    raise cannot_listen(address, error) from None
        numbers = range(1, configuration.values["processes"] + 1)
        children = dict.fromkeys(numbers, configuration.with_values(**addresses))
        return await Parent(["holdfast_router"], children, SILENT_S_MAX).run()
