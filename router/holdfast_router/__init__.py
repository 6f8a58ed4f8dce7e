"""The router, which distributes batches of operations to the shard groups."""

import holdfast._util.extensions  # noqa: F401 - must be first: it decides whether compiled modules are used
