"""The shard node: replicated state machines on Raft groups."""

import holdfast._util.extensions  # noqa: F401 - first: it decides whether modules that were compiled are used
