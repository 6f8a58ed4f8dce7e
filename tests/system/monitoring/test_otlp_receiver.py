"""A receiver from another project understands the traces that a router exports.

conda-forge's ``otel-tui`` is the OpenTelemetry Collector's OTLP receiver with a viewer. Its only output is its screen.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.cli.terminal import Terminal
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open

pytestmark = [pytest.mark.long, needs("otel-tui")]

TIMEOUT_S = 40
ROWS, COLUMNS = 60, 240
ENTER, ESCAPE, REDRAW = b"\r", b"\x1b", b"t"
LIST_FOOTER, TIMELINE_FOOTER = "Search traces", "Toggle folding"
"""A part of each page's last line, which is drawn last."""
OUTPUT = re.compile(r"\x1b\[(\d+);(\d+)H|\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*|\(?.)|([^\x00-\x1f]+)")
"""A move of the cursor, another escape sequence, or text."""

TRACE_ID, CALLER_SPAN_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
PARENTS = {
    "router acquire": "POST /v1/acquire",
    "router queue": "router acquire",
    "batch": "router acquire",
    "leader": "batch",
    "commit": "leader",
    "apply": "leader",
}


class Viewer:
    def __init__(self, terminal: Terminal, port: int) -> None:
        self._terminal = terminal
        self.url = f"http://127.0.0.1:{port}"
        wait_until(lambda: LIST_FOOTER in self._screen() and is_open(port), "otel-tui", TIMEOUT_S, interval_s=0.1)

    def _screen(self) -> str:
        """Replay the output, in which the viewer writes only the cells that have changed."""
        cells, row, column = [[" "] * COLUMNS for _ in range(ROWS)], 0, 0
        for new_row, new_column, text in OUTPUT.findall(self._terminal.poll()):
            if new_row:
                row, column = int(new_row) - 1, int(new_column) - 1
            cells[row][column : column + len(text)] = text
            column += len(text)
        return "\n".join(map("".join, cells))

    def _press(self, key: bytes, footer: str) -> str:
        self._terminal.press(key)
        wait_until(lambda: footer in self._screen(), repr(footer), TIMEOUT_S, interval_s=0.1)
        return self._screen()

    def traces(self) -> str:
        return self._press(REDRAW, LIST_FOOTER)

    def timeline(self) -> str:
        """Return the page of the first trace. It has the spans that had arrived when it was opened."""
        screen = self._press(ENTER, TIMELINE_FOOTER)
        self._press(ESCAPE, LIST_FOOTER)
        return screen


@pytest.fixture
def viewer(tmp_path: Path) -> Iterator[Viewer]:
    http, grpc = free_ports(2)
    # By default, it would listen on all addresses, and serve its own metrics on a fixed port.
    command = f"otel-tui --host 127.0.0.1 --http {http} --grpc {grpc} --disable-internal-metrics"
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "TERM": "xterm", "LANG": "C.UTF-8"}
    with Terminal(f"stty rows {ROWS} cols {COLUMNS} && exec {command}", environment) as terminal:
        yield Viewer(terminal, http)


def parents_in(timeline: str) -> dict[str, str]:
    """Return the parent of each span, which is the nearest span above it with less indentation."""
    spans = re.findall(r"(?m)^([│ └▼]+)(\w[\w /]*?) +[\d.]+[nµm]?s", timeline)
    return {
        name: parent
        for index, (indent, name) in enumerate(spans)
        for parent_indent, parent in spans[:index]
        if len(parent_indent) < len(indent)
    }


def test_otel_tui_draws_the_spans_of_an_acquire_as_one_tree(viewer: Viewer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "500")
    with LocalCluster(shape=Shape(1, 1, 1), otlp_endpoint=viewer.url) as cluster:
        headers = {"authorization": f"Bearer {cluster.api_key}", "traceparent": f"00-{TRACE_ID}-{CALLER_SPAN_ID}-01"}
        response = httpx.post(f"{cluster.http_url}/v1/acquire", json={"name": "a"}, headers=headers, timeout=TIMEOUT_S)
        assert response.status_code == 200
        wait_until(lambda: "holdfast-node" in viewer.traces(), "the node's spans", TIMEOUT_S, interval_s=0.2)
        wait_until(lambda: parents_in(viewer.timeline()).keys() >= PARENTS.keys(), "all spans", TIMEOUT_S)
        timeline = viewer.timeline()
    assert parents_in(timeline).items() >= PARENTS.items(), timeline
    for detail in (
        f"holdfast-router ({TRACE_ID})",
        f"parent span id: {CALLER_SPAN_ID}",
        "kind: Server",
        f"holdfast.request.id: {response.headers['x-request-id']}",
        "http.response.status_code: 200",
    ):
        assert detail in timeline
