"""The router: spreads batches of operations over shard groups."""

import holdfast._util.extensions  # noqa: F401 - first: it decides whether modules that were compiled are used
