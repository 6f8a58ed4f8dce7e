"""Writes the zone of this pod's machine to a file: python zone.py CREDENTIALS FILE

If the API server does not respond, the zone from the previous start is kept, so that the node can still start.
"""

import http.client
import json
import os
import ssl
import sys
from pathlib import Path

LABELS = ("topology.kubernetes.io/region", "topology.kubernetes.io/zone")


def zone_of(machine: str, credentials: Path) -> str:
    """Return ``REGION/ZONE``, without the parts for which the machine has no label."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    context = ssl.create_default_context(cafile=credentials / "ca.crt")
    connection = http.client.HTTPSConnection(host, port, timeout=10, context=context)
    headers = {"Authorization": f"Bearer {(credentials / 'token').read_text().strip()}"}
    connection.request("GET", f"/api/v1/nodes/{machine}", headers=headers)
    response = connection.getresponse()
    if response.status != http.client.OK:
        raise http.client.HTTPException(f"the API server responded with status {response.status}")
    labels = json.load(response)["metadata"].get("labels", {})
    return "/".join(labels[label] for label in LABELS if labels.get(label))


def main() -> int:
    credentials, file = map(Path, sys.argv[1:])
    try:
        zone = zone_of(os.environ["MACHINE"], credentials)
    except (OSError, http.client.HTTPException) as error:
        print(f"cannot read the labels of machine {os.environ['MACHINE']}: {error}", file=sys.stderr)
        return 0 if file.exists() else 1
    file.write_text(zone)
    return 0


if __name__ == "__main__":
    sys.exit(main())
