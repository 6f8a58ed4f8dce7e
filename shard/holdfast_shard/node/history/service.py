"""Ends a node's rounds, and serves the HISTORY messages of routers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import Raw

from holdfast_common.protocol.frames import DECODE_ERRORS, encode
from holdfast_common.protocol.history import TO_NODE, TO_WAITS, Failure, Write, decode_report, failure, success
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.records import decode_adopt_wait
from holdfast_common.protocol.stream import Connection
from holdfast_common.servers.history import Outbox, run_in_slices
from holdfast_shard.machine import META_GROUP, MetaMachine
from holdfast_shard.recorder.channel import FILE

from ..engine_loop import EngineLoop
from ..environment import Clocks, NodeEnvironment
from ..telemetry.tenant_totals import TenantTotals
from .notes import GroupWitness, Notes
from .source import NodeSource
from .watch import RecorderWatch


class NodeHistory:
    """``meta_replicas`` returns the number of replicas that the meta group has in the whole cluster."""

    def __init__(
        self,
        node: int,
        environment: NodeEnvironment,
        engine: EngineLoop,
        totals: TenantTotals,
        *,
        clocks: Clocks,
        meta_replicas: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._meta_replicas = meta_replicas
        self._round_ms = environment.history_round_ms
        self.outbox = Outbox(f"node {node}", clocks.current_ms)
        self._notes = Notes(node, self.outbox)
        self._source = NodeSource(engine.services, totals, self.outbox, self._notes.contended)
        totals.new_witness = partial(GroupWitness, self._notes)
        self._recorder = environment.new_recorder(self._context) if environment.new_recorder else None
        self.watch = RecorderWatch(self._recorder, lambda: META_GROUP in engine.services) if self._recorder else None
        self._has_file = self._recorder is not None and environment.disk.exists(FILE)
        self._courier: Connection | None = None
        """The connection on which a router last took the reports."""
        self._task: asyncio.Task[None] | None = None

    @property
    def offer(self) -> tuple[int, bool]:
        """The values of ``Welcome.history_round_ms`` and ``Welcome.keeps_history``."""
        return self._round_ms, self._recorder is not None

    def _context(self) -> tuple[int, int]:
        is_retired = self.watch is None or self.watch.is_retired
        return self.outbox.now_ms(), 0 if is_retired else max(self._meta_replicas(), 1)

    def start(self) -> None:
        self._task = asyncio.create_task(self._end_rounds(), name="history")
        self.start_recorder()
        if self.watch is not None:
            self.watch.start()

    def start_recorder(self) -> None:
        """Start the recorder if this node has a replica of the meta group, or a file that the others must copy."""
        if self._task and self._recorder and (self._has_file or META_GROUP in self._engine.services):
            self._has_file = False
            self._recorder.start()

    async def _end_rounds(self) -> None:
        while True:
            end_ms = await self.outbox.await_round_end(self._round_ms)
            await run_in_slices(self._source.collect())
            self.outbox.end_round(end_ms, self._round_ms)
            self._notes.forget_old_waits(end_ms)

    def on_message(self, connection: Connection, target: int, request_id: int, body: bytes) -> None:
        def respond(reply: bytes) -> None:
            if not connection.closed and not connection.paused:
                connection.send(Msg.HISTORY, target, request_id, reply)

        if target == TO_NODE:
            self._courier = connection
            respond(success([Raw(report) for report in self.outbox.reports.take()]))
        elif target == TO_WAITS:
            respond(self._adopt_wait(body))
        elif self._recorder is None:
            respond(failure(Failure.REJECTED, "history-size is 0"))
        else:
            self._recorder.send(body, respond)

    def _adopt_wait(self, body: bytes) -> bytes:
        try:
            return success(self._notes.adopt(decode_adopt_wait(body)))
        except DECODE_ERRORS as error:
            return failure(Failure.REJECTED, f"invalid request: {error}")

    def send_last_report(self) -> None:
        """Report the rest of the round, through the courier or else to this node's recorder."""
        if self._task is None:
            return
        self._task.cancel()
        for _ in self._source.collect():
            pass
        self.outbox.end_round(self.outbox.now_ms(), self._round_ms, is_final=True)
        reports, meta = self.outbox.reports.take(), self._engine.machines.get(META_GROUP)
        if self._courier is not None and not self._courier.closed:
            for report in reports:
                self._courier.send_now(Msg.HISTORY, TO_NODE, 0, report)
        elif self._recorder is not None and isinstance(meta, MetaMachine):
            created_ms = {number: tenant.created_ms for number, tenant in meta.tenancy.tenants.items()}
            self._recorder.send(encode(Write(list(map(decode_report, reports)), [], created_ms)), lambda _: None)

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        if self.watch is not None:
            self.watch.close()
        if self._recorder is not None:
            await self._recorder.close()
