"""The frames between a node and its recorder, and the names of the recorder's files."""

from __future__ import annotations

import struct
from typing import Final

FILE: Final = "history.sqlite"
WAL_FILE: Final = f"{FILE}-wal"
CORRUPT_FILE: Final = f"{FILE}.corrupt"
SALVAGE_FILE: Final = f"{FILE}.salvage"
"""A damaged file whose intact rows have not all been moved to the new one yet."""
FILES: Final = (FILE, WAL_FILE, CORRUPT_FILE, SALVAGE_FILE)

# Only a node and its own recorder exchange these headers, so both ends can change together.
REQUEST_HEADER: Final = struct.Struct("<IdqH")
"""The length of the body, the ``time.monotonic()`` of sending, the cluster's Unix time in milliseconds, and the number
of replicas of the meta group, which is 0 if this node has none. An empty body is a *tick*, on which the recorder writes
its buffer and checks the disk."""
RESPONSE_HEADER: Final = struct.Struct("<I?")
"""The length of the body, and whether it is a warning for the node's log instead of the next request's response."""

EXIT_ERASED: Final = 10
"""The exit code of a retired recorder that has deleted its file."""
