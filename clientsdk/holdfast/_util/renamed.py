"""An import hook that keeps the module paths of earlier releases working, as aliases of the current modules."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

RENAMED: Final = {
    "holdfast._renamed": "holdfast._util.renamed",
    "holdfast.absence": "holdfast._client.negative_cache",
    "holdfast.address": "holdfast._transport.url",
    "holdfast.agent.blocking": "holdfast._sync.agent_process",
    "holdfast.agent.hold": "holdfast.core.agent_hold",
    "holdfast.agent.origin": "holdfast._util.process_id",
    "holdfast.agent.refusals": "holdfast.core.agent_refusals",
    "holdfast.arguments": "holdfast._util.arguments",
    "holdfast.blocking": "holdfast._transport.blocking",
    "holdfast.blocking_connection": "holdfast._transport.blocking_connection",
    "holdfast.cli.administering": "holdfast.cli.admin",
    "holdfast.cli.others": "holdfast.cli.admin",
    "holdfast.client": "holdfast._client.connecting",
    "holdfast.clock": "holdfast._util.clock",
    "holdfast.connector": "holdfast._transport.base",
    "holdfast.core.asking": "holdfast.core.lock",
    "holdfast.core.belief": "holdfast.core.lease",
    "holdfast.core.group": "holdfast.core.lease",
    "holdfast.core.hold": "holdfast.core.lock",
    "holdfast.core.inquiry": "holdfast.core.lock",
    "holdfast.core.lane": "holdfast.core.channel",
    "holdfast.core.plain_lease": "holdfast.core.lock",
    "holdfast.core.post": "holdfast.core.runtime",
    "holdfast.core.release": "holdfast.core.lock",
    "holdfast.core.retry_pace": "holdfast.core.runtime",
    "holdfast.core.state": "holdfast.core.lock",
    "holdfast.core.wheel": "holdfast.core.runtime",
    "holdfast.core.write_lane": "holdfast.core.channel",
    "holdfast.dns": "holdfast._transport.dns",
    "holdfast.exit_handlers": "holdfast._transport.exit_handlers",
    "holdfast.extensions": "holdfast._util.extensions",
    "holdfast.info": "holdfast._client.info",
    "holdfast.link": "holdfast._transport.aio",
    "holdfast.local": "holdfast._transport.discovery",
    "holdfast.lock": "holdfast._client.lock",
    "holdfast.lock_per_task": "holdfast._client.sharing",
    "holdfast.negative_cache": "holdfast._client.negative_cache",
    "holdfast.process": "holdfast._sync.process",
    "holdfast.recipes": "holdfast._client.recipes",
    "holdfast.recipes.gate": "holdfast._steps.gate",
    "holdfast.recipes.parallel": "holdfast._steps.parallel",
    "holdfast.reporting": "holdfast._transport.reporting",
    "holdfast.sampling": "holdfast._util.sampling",
    "holdfast.semaphore": "holdfast._client.lock",
    "holdfast.servers.durations": "holdfast.servers.telemetry.histogram",
    "holdfast.servers.metrics": "holdfast.servers.telemetry.metrics",
    "holdfast.servers.metrics_server": "holdfast.servers.telemetry.metrics_server",
    "holdfast.servers.otlp": "holdfast.servers.telemetry.otlp",
    "holdfast.servers.recent": "holdfast.servers.telemetry.histogram",
    "holdfast.servers.spans": "holdfast.servers.telemetry.tracing",
    "holdfast.session": "holdfast._client.session",
    "holdfast.signals": "holdfast._client.signals",
    "holdfast.threads": "holdfast._transport.threads",
    "holdfast.wait_for_release": "holdfast._util.wait_for_release",
    "holdfast.watch": "holdfast._client.watch",
    "holdfast.watching": "holdfast._client.client",
    "holdfast.wire": "holdfast.protocol",
    "holdfast.wire.accepting": "holdfast.servers.connections",
    "holdfast.wire.collecting": "holdfast.servers.process",
    "holdfast.wire.compiling": "holdfast._util.extensions",
    "holdfast.wire.complaints": "holdfast.servers.logs",
    "holdfast.wire.crowd": "holdfast.servers.connections",
    "holdfast.wire.dialing": "holdfast.servers.links",
    "holdfast.wire.exempt": "holdfast.protocol.frames",
    "holdfast.wire.extensions": "holdfast._util.extensions",
    "holdfast.wire.hiding": "holdfast.protocol.redact",
    "holdfast.wire.logs": "holdfast.servers.logs",
    "holdfast.wire.rights": "holdfast.protocol.permissions",
    "holdfast.wire.sealing": "holdfast.protocol.signing",
    "holdfast.wire.server_process": "holdfast.servers.process",
    "holdfast.wire.turn": "holdfast.protocol.stream",
    "holdfast_router.administration": "holdfast_router.admin.service",
    "holdfast_router.admission.bucket": "holdfast_router.admission.limiter",
    "holdfast_router.admission.credits": "holdfast_router.admission.rate_tokens",
    "holdfast_router.admission.gate": "holdfast_router.admission.limiter",
    "holdfast_router.admission.in_flight": "holdfast_router.admission.limiter",
    "holdfast_router.admission.pace": "holdfast_router.admission.limiter",
    "holdfast_router.admission.shares": "holdfast_router.admission.limiter",
    "holdfast_router.admission.verdict": "holdfast_router.admission.decision",
    "holdfast_router.asking": "holdfast_router.meta.client",
    "holdfast_router.beforehand": "holdfast_router.admin.locks",
    "holdfast_router.breaker": "holdfast_router.dispatch.group",
    "holdfast_router.certificates": "holdfast_router.process",
    "holdfast_router.changing": "holdfast_router.meta.client",
    "holdfast_router.charge": "holdfast_router.sdk.requests",
    "holdfast_router.compiled": "holdfast._util.extensions",
    "holdfast_router.control": "holdfast_router.admin.audit",
    "holdfast_router.directory": "holdfast_router.meta.directory",
    "holdfast_router.downstream": "holdfast_router.sdk.connection",
    "holdfast_router.fair_queue": "holdfast_router.dispatch.queues",
    "holdfast_router.flight_limit": "holdfast_router.dispatch.queues",
    "holdfast_router.formation": "holdfast.servers.formation",
    "holdfast_router.front": "holdfast_router.sdk.listener",
    "holdfast_router.groups": "holdfast_router.dispatch.groups",
    "holdfast_router.grpc.suites": "holdfast_router.grpc.tls13_only",
    "holdfast_router.haste": "holdfast_router.sdk.connection",
    "holdfast_router.http.batches": "holdfast_router.http.endpoints",
    "holdfast_router.http.line": "holdfast_router.http.connection",
    "holdfast_router.http.paths": "holdfast_router.http.routing",
    "holdfast_router.http.reading": "holdfast_router.http.request",
    "holdfast_router.http.replays": "holdfast_router.http.idempotency",
    "holdfast_router.inspecting": "holdfast_router.admin.locks",
    "holdfast_router.item": "holdfast_router.dispatch.records",
    "holdfast_router.lane": "holdfast_router.dispatch.queues",
    "holdfast_router.logs": "holdfast.servers.logs",
    "holdfast_router.operations.cancelling": "holdfast_router.operations.callers",
    "holdfast_router.operations.leases": "holdfast_router.operations.local_link",
    "holdfast_router.operations.opaque": "holdfast_router.operations.signed_text",
    "holdfast_router.operations.paging": "holdfast_router.operations.local_link",
    "holdfast_router.operations.presence": "holdfast_router.operations.request_limits",
    "holdfast_router.operations.problems": "holdfast_router.operations.error_statuses",
    "holdfast_router.operations.turnstile": "holdfast_router.operations.request_limits",
    "holdfast_router.operations.views": "holdfast_router.operations.requests",
    "holdfast_router.operations.watching": "holdfast_router.operations.streams",
    "holdfast_router.requests": "holdfast_router.sdk.requests",
    "holdfast_router.resend_budget": "holdfast_router.dispatch.group",
    "holdfast_router.routes": "holdfast_router.sdk.listener",
    "holdfast_router.showing": "holdfast_router.status",
    "holdfast_router.silence": "holdfast_router.meta.directory",
    "holdfast_router.stamping": "holdfast_router.sdk.requests",
    "holdfast_router.upstream": "holdfast_router.dispatch.nodes",
    "holdfast_router.watches": "holdfast_router.sdk.watches",
    "holdfast_shard.compiled": "holdfast._util.extensions",
    "holdfast_shard.consensus": "holdfast_shard.raft",
    "holdfast_shard.consensus.application": "holdfast_shard.raft.replica",
    "holdfast_shard.consensus.cleaning": "holdfast_shard.raft.journal",
    "holdfast_shard.consensus.config": "holdfast_shard.raft.interface",
    "holdfast_shard.consensus.durability": "holdfast_shard.raft.log",
    "holdfast_shard.consensus.following": "holdfast_shard.raft.replication",
    "holdfast_shard.consensus.installation": "holdfast_shard.raft.compaction",
    "holdfast_shard.consensus.machine_interface": "holdfast_shard.raft.interface",
    "holdfast_shard.consensus.records": "holdfast_shard.raft.segments",
    "holdfast_shard.logs": "holdfast.servers.logs",
    "holdfast_shard.machine.allotments": "holdfast_shard.machine.quota_shares",
    "holdfast_shard.machine.answering": "holdfast_shard.machine.operations",
    "holdfast_shard.machine.entry": "holdfast_shard.machine.base",
    "holdfast_shard.machine.envelope": "holdfast_shard.machine.base",
    "holdfast_shard.machine.export": "holdfast_shard.machine.snapshot",
    "holdfast_shard.machine.ledger": "holdfast_shard.machine.lock_table",
    "holdfast_shard.machine.locks": "holdfast_shard.machine.lock_machine",
    "holdfast_shard.machine.restore": "holdfast_shard.machine.snapshot",
    "holdfast_shard.machine.roster": "holdfast_shard.machine.lock_table",
    "holdfast_shard.machine.snapshot_rows": "holdfast_shard.machine.snapshot",
    "holdfast_shard.machine.tenant_rules": "holdfast_shard.machine.tenancy",
    "holdfast_shard.node.allotter": "holdfast_shard.node.quotas",
    "holdfast_shard.node.announce": "holdfast_shard.node.meta_group",
    "holdfast_shard.node.audit_file": "holdfast_shard.node.meta_group",
    "holdfast_shard.node.clocks": "holdfast_shard.node.environment",
    "holdfast_shard.node.frame": "holdfast_shard.node.service",
    "holdfast_shard.node.meta_watch": "holdfast_shard.node.meta_group",
    "holdfast_shard.node.surroundings": "holdfast_shard.node.environment",
    "holdfast_shard.node.use_reporter": "holdfast_shard.node.quotas",
    "holdfast_shard.placement": "holdfast_shard.formation",
}
"""The current module for each old module path. An entry for a package also covers its submodules."""

# ``from holdfast.wire import exempt`` looks up ``exempt`` under the package's current name.
for _old, _new in tuple(RENAMED.items()):
    _package, _, _name = _old.rpartition(".")
    if _package in RENAMED:
        RENAMED[f"{RENAMED[_package]}.{_name}"] = _new


class _Alias(MetaPathFinder, Loader):
    """Resolves an old module path to the same module object as its current path."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, dot, rest = fullname, "", ""
        while package not in RENAMED:
            package, dot, last = package.rpartition(".")
            if not package:
                return None
            rest = f"{dot}{last}{rest}"
        return ModuleSpec(fullname, self, origin=RENAMED[package] + rest)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        assert spec.origin is not None
        module = import_module(spec.origin)
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's own spec, which the import system has just replaced with that of the old name."""
        assert module.__spec__ is not None
        module.__spec__ = module.__spec__.loader_state


# Insert this finder first. Other finders would load a module of a renamed package again under its old name.
sys.meta_path.insert(0, _Alias())
