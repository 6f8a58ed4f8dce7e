"""Draw the best throughput of each service and client as an SVG bar chart."""

from __future__ import annotations

import io
from collections.abc import Mapping

from loadtests.harness.spread import Spread

from .results import OURS, Comparison, best_of, throughput

OURS_COLOUR, PEER_COLOUR = "#1a7f5a", "#8c959f"
TITLE = "Lock cycles per second at the best concurrency of each client"

Bar = tuple[str, str, Spread]
"""A bar of the chart: the peer's name, the label and the throughput."""


def bars(found: Comparison, titles: Mapping[str, str]) -> list[Bar]:
    """Return one bar for each service and client, longest first."""
    kinds = dict.fromkeys((cycles.peer, cycles.kind) for cycles in found.cycles)
    every = []
    for peer, kind in kinds:
        cells = [cycles for cycles in found.cycles if (cycles.peer, cycles.kind) == (peer, kind)]
        if spread := Spread.of(best_of(cells, throughput)):
            every.append((peer, f"{titles.get(peer, peer)} · {kind}", spread))
    return sorted(every, key=lambda bar: -bar[2].median)


def svg(found: Comparison, titles: Mapping[str, str]) -> str:
    """Return the chart as SVG. Bars show the median of the repetitions, and whiskers show their range."""
    import matplotlib  # noqa: PLC0415 - only the "load" extra installs it
    from matplotlib.figure import Figure  # noqa: PLC0415

    drawn = bars(found, titles)
    figure = Figure(figsize=(9, 1.3 + 0.28 * len(drawn)), layout="constrained")
    axes = figure.subplots()
    for peer, label, spread in drawn:
        whiskers = [[spread.median - spread.min], [spread.max - spread.median]]
        colour = OURS_COLOUR if peer.startswith(OURS) else PEER_COLOUR
        bar = axes.barh(label, spread.median, xerr=whiskers, color=colour)
        axes.bar_label(bar, fmt="{:,.0f}", padding=4)
    axes.invert_yaxis()
    axes.margins(x=0.12)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(TITLE)
    figure.supxlabel(_foot(found), fontsize="small")
    image = io.StringIO()
    # Keep text as text, and leave out random IDs and the date, so that the same results give the same file.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "holdfast"}):
        figure.savefig(image, format="svg", metadata={"Date": None})
    return image.getvalue()


def _foot(found: Comparison) -> str:
    machine = found.machine
    where = f"{machine.cores} cores of {machine.processor}, servers and clients on one machine"
    runs = f"{found.repetitions} repetitions of {found.seconds:g} s, {found.at[:10]}"
    return f"{where}; {runs}; Holdfast {found.servers.get(OURS, 'not measured')}"
