"""Write the first data directories of a formed cluster, which nodes must still run from."""

import json
import subprocess
import sys
from collections.abc import Mapping

from holdfast_shard.backup.restore import FIRST_INDEX, FIRST_TERM, Restore
from holdfast_shard.formation import fill_directory
from holdfast_shard.raft.disk import Disk
from holdfast_shard.raft.snapshots import SnapshotStore


def form(*options: str) -> dict[str, str]:
    """Run the private command of ``holdfast up``. Return ``cluster``, ``api_key``, ``operator_key``, ``formation``."""
    command = [sys.executable, "-m", "holdfast_shard", "form", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=45, stdin=subprocess.DEVNULL, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def write_restored(restore: Restore, disks: Mapping[int, Disk]) -> None:
    """Write the files of every node into its empty data directory, as ``holdfast restore`` did up to 0.12.0."""
    for record in restore.formation.groups:
        writers = [SnapshotStore(disks[node], record.group).begin(FIRST_INDEX, FIRST_TERM) for node in record.members]
        for chunk in restore.chunks(record.group):
            for writer in writers:
                writer.write(chunk)
        for writer in writers:
            writer.finish()
    for node, disk in disks.items():
        fill_directory(disk, restore.formation, node)
