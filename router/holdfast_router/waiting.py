"""Waits for the cluster's id and secret, and responds to probes meanwhile. A router does this once, at its start."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Final

from holdfast_common.protocol.errors import Unauthenticated, Unavailable
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_common.protocol.security.tls import Certificates, TlsUnusable
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.connections import Acceptor
from holdfast_common.servers.credentials import fetch_formation
from holdfast_common.servers.formation import FormationFile
from holdfast_common.servers.logs import LogThrottle
from holdfast_common.servers.settings import SettingError
from holdfast_common.servers.startup import cannot_listen
from holdfast_common.servers.systemd import report_start
from holdfast_common.servers.telemetry.metrics_server import MetricsServer

RETRY_S: Final = 0.5

log = logging.getLogger("holdfast.router")


class _HangUp(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class WaitingRouter:
    """Asks the nodes at the addresses in ``join`` until one admits this router.

    ``token`` returns the join token, or None while there is none.
    """

    def __init__(
        self,
        join: Sequence[str],
        token: Callable[[], JoinToken | None],
        *,
        node_tls: Certificates | None,
        client_tls: Certificates | None,
    ) -> None:
        self._join = join
        self._token = token
        self._node_tls = node_tls
        self._client_tls = client_tls
        self._reason = "the router is looking for its cluster"

    async def wait(self, listen: str, http: str) -> FormationFile:
        """Return the formation, and keep the SDK and HTTP ports open until then, so that the router counts as alive.

        Raises :class:`SettingError` if all nodes refuse the router, and what :func:`cannot_listen` returns.
        """
        loop, task, tls = asyncio.get_running_loop(), asyncio.current_task(), self._client_tls
        assert task is not None
        # The first process of a container ignores a signal for which it has no handler.
        loop.add_signal_handler(signal.SIGTERM, task.cancel)
        with ExitStack() as stack:
            sdk = Acceptor(_HangUp, tls=(lambda: tls.server_context) if tls else None, on_failed=lambda *_: None)
            probes = MetricsServer(None, tls, self._why_unready)
            ports: dict[str, Acceptor | MetricsServer] = {listen: sdk, http: probes}
            for address, server in ports.items():
                if address:
                    try:
                        await stack.enter_context(closing(server)).listen(*split_address(address, port_min=0))
                    except (OSError, UnicodeError) as error:
                        raise cannot_listen(address, error) from None
            stack.callback(asyncio.create_task(report_start(self._why_unready, lambda: True)).cancel)
            return await self._ask_until_admitted()

    async def _why_unready(self) -> str:
        return self._reason

    async def _ask_until_admitted(self) -> FormationFile:
        log_throttle = LogThrottle()
        while True:
            if (token := self._token()) is None:
                self._reason, details = "the router is waiting for its join token", ""
            else:
                try:
                    return await fetch_formation(self._join, token, self._node_tls)
                except Unauthenticated as error:
                    raise SettingError(f"the nodes refuse this router: {error}") from None
                except Unavailable as error:
                    # Anyone can read the reason, so only the log names the nodes.
                    self._reason = "the router is waiting for 'holdfast init', or for a node that admits it"
                    details = str(error)
            if log_throttle.allow(details):
                log.warning("waiting for a cluster", extra={"why": self._reason, "nodes": details})
            await asyncio.sleep(RETRY_S)
            for certificates in filter(None, (self._node_tls, self._client_tls)):
                with suppress(TlsUnusable):  # The running router reports this.
                    certificates.refresh()
