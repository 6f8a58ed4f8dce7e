"""Merges the metrics pages of a service's processes into the one page that Prometheus scrapes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

PROCESS_UP: Final = "holdfast_process_up"
PROCESS_UP_TEXT: Final = "Whether the `process` has sent its metrics in time"
_OPENMETRICS_END: Final = "\n# EOF"
_SAMPLE_SUFFIXES: Final = ("", "_total", "_bucket", "_count", "_sum")


def merge_pages(pages: Mapping[int, str | None]) -> str:
    """Return one page with the samples of all ``pages``, each labelled with the number of its process.

    Each page is the result of :meth:`.Instruments.exposition`, or None for a process that has sent none. The result
    ends with ``# EOF``, and is in the OpenMetrics format, only if a page does.
    """
    families = {PROCESS_UP: [f"\n# HELP {PROCESS_UP} {PROCESS_UP_TEXT}\n# TYPE {PROCESS_UP} gauge"]}
    end = ""
    for process, page in sorted(pages.items()):
        label = f'process="{process}"'
        families[PROCESS_UP].append(f"\n{PROCESS_UP}{{{label}}} {float(page is not None)}")
        # Each line now starts with its line break, so that str.replace can do the work instead of a loop over lines.
        lines, is_openmetrics, _ = f"\n{page or ''}".removesuffix("\n").partition(_OPENMETRICS_END)
        end = end or is_openmetrics
        for family in lines.split("\n# HELP ")[1:]:
            description, kind, *_ = family.split("\n", 2)
            name, samples = description.partition(" ")[0], family[len(description) + 1 + len(kind) :]
            for start in (f"\n{name}{suffix}" for suffix in _SAMPLE_SUFFIXES):
                samples = samples.replace(f"{start}{{", f"{start}{{{label},")
                samples = samples.replace(f"{start} ", f"{start}{{{label}}} ")
            families.setdefault(name, [f"\n# HELP {description}\n{kind}"]).append(samples)
    return "".join([*(part for parts in families.values() for part in parts), end, "\n"])[1:]
