"""Complete the pages whose tables come from the code. A page has ``<!-- generated: TITLE -->`` in place of each.

``docs/conf.py`` completes the pages of the website. ``make reference`` runs this module, which prints only the tables.
"""

from __future__ import annotations

import re
from functools import cache

from . import commands, metrics, settings

MARKER = re.compile(r"^<!-- generated: (.+) -->\n", re.MULTILINE)


@cache
def generated() -> dict[str, str]:
    """Return the Markdown of each title."""
    return {**settings.tables(), **metrics.tables(), "commands": commands.render()}


def complete(page: str) -> str:
    """Replace the markers in a page's text."""
    return MARKER.sub(lambda marker: generated()[marker[1]], page)


if __name__ == "__main__":
    print("\n".join(f"## {title}\n\n{text}" for title, text in generated().items()), end="")
