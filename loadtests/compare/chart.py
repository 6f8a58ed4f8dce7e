"""Draw the best throughput of each service and client as an SVG bar chart."""

from __future__ import annotations

import io

from loadtests.harness.tables import Recorded

OURS_COLOUR, PEER_COLOUR = "#1a7f5a", "#8c959f"


def svg(best: Recorded, foot: str) -> str:
    """Return the chart of ``summaries.best_table``. Bars show the medians, and whiskers show the ranges."""
    import matplotlib  # noqa: PLC0415 - only the "load" extra installs it
    from matplotlib.figure import Figure  # noqa: PLC0415

    figure = Figure(figsize=(9, 1.3 + 0.28 * len(best.rows)), layout="constrained")
    axes = figure.subplots()
    values = map(best.numbers, ("median", "min", "max"))
    for (service, client, *_), median, low, high in zip(best.rows, *values, strict=True):
        colour = OURS_COLOUR if service.startswith("Holdfast") else PEER_COLOUR
        bar = axes.barh(f"{service} · {client}", median, xerr=[[median - low], [high - median]], color=colour)
        axes.bar_label(bar, fmt="{:,.0f}", padding=4)
    axes.invert_yaxis()
    axes.margins(x=0.12)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle(best.title)
    figure.supxlabel(foot, fontsize="small")
    image = io.StringIO()
    # Keep text as text, and leave out random IDs and the date, so that the same results give the same file.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "holdfast"}):
        figure.savefig(image, format="svg", metadata={"Date": None})
    return image.getvalue()
