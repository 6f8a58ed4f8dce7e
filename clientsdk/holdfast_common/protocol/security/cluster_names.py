"""The name of a cluster, which its certificates and join tokens contain.

The operator chooses the name before the cluster exists, and a restore keeps it. The id is drawn at random whenever a
cluster is founded or restored. A cluster that was formed without a name uses its id as its name.
"""

from __future__ import annotations

import re
from typing import Final

from holdfast_common.protocol.redact import quoted
from holdfast_common.protocol.text.values import clean_input

_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_ID: Final = re.compile(r"[0-9a-f]{16}")


def parse_cluster_name(text: str) -> str:
    """Parse a name, which becomes one label of a DNS name, and return it in lower case. Raises ``ValueError``."""
    name = clean_input(text)
    if not name.isascii() or _NAME.fullmatch(name.lower()) is None:
        raise ValueError(f"must be 1 to 63 letters, digits and inner hyphens, such as prod, got {quoted(text)}")
    return name.lower()


def is_chosen_name(name: str) -> bool:
    """Return whether a cluster's name differs in form from the ids that name the other clusters."""
    return _ID.fullmatch(name) is None


def contradicts(setting: str | None, name: str) -> bool:
    """Return whether the setting ``cluster`` rules out the cluster with this name.

    A cluster that has only an id fits every chosen name, so that settings written for new clusters can upgrade it.
    """
    if not setting or setting == name:
        return False
    return is_chosen_name(name) or not is_chosen_name(setting)
