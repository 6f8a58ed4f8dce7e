"""The shard node: replicated state machines on Raft groups."""

import holdfast._util.extensions  # noqa: F401 - must come first: it selects compiled or pure Python modules
