"""A mutant of the port by which HAProxy tells a running router from a frozen one."""

from __future__ import annotations

from holdfast_common.servers.ready_port import _Greeting

from .mutant import Mutant, Promise, Selection, patch

MUTANTS = (
    Mutant(
        "ready port: a running router is as silent as a frozen one",
        Promise.HEALTHY,
        patch(_Greeting, "connection_made", lambda self, transport: transport.close()),
        (Selection(("tests/common/servers/test_ready_port.py",)),),
        undoes_default=True,
    ),
)
