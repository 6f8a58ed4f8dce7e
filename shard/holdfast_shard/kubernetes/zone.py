"""Writes the zone of this pod's machine to a file: python -m holdfast_shard.kubernetes.zone CREDENTIALS FILE

If the API server does not respond, the zone from the previous start is kept, so that the node can still start.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

from .api import ApiError, ApiServer

LABELS: Final = ("topology.kubernetes.io/region", "topology.kubernetes.io/zone")


def zone_of(machine: str, server: ApiServer) -> str:
    """Return ``REGION/ZONE``, without the parts for which the machine has no label."""
    found = server.get(f"/api/v1/nodes/{machine}")
    if found is None:
        raise ApiError("the API server has no such Node")
    labels = found["metadata"].get("labels", {})
    return "/".join(labels[label] for label in LABELS if labels.get(label))


def main() -> int:
    credentials, file = map(Path, sys.argv[1:])
    machine = os.environ["MACHINE"]
    try:
        zone = zone_of(machine, ApiServer(credentials))
    except ApiError as error:
        print(f"cannot read the labels of machine {machine}: {error}", file=sys.stderr)
        return 0 if file.exists() else 1
    file.write_text(zone)
    return 0


if __name__ == "__main__":
    sys.exit(main())
