"""Delays the syncs of every Python process that has this folder on its path, such as the children of a service."""

import os
from pathlib import Path

from loadtests.harness.slow_node import delayed

os.fsync, os.fdatasync = (delayed(sync, Path(os.environ["SYNC_DELAY_FILE"])) for sync in (os.fsync, os.fdatasync))
