"""Release 0.8.0, which knows no checksums, uses today's history files and exchanges rows with today's recorders."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.shard.recorder.store import Refused, Store, admitted
from tests.shard.recorder.test_damage import BAKERY, SHOP, bill, fill, flip

from .checkout import RELEASE_0_8, check_out, environment_of

pytestmark = pytest.mark.long

ROLLBACK = """
import sys
from pathlib import Path
from holdfast_shard.recorder import schema
from tests.shard.recorder.store import Store, admitted

assert not hasattr(schema, "CHECKSUMS")
ahead, behind, fresh = stores = [Store(Path(each)) for each in sys.argv[1:]]
behind.copy_from(ahead)  # This replaces rows that have checksums.
behind.report(3, admitted(2))
fresh.copy_from(behind)
assert fresh.operations() == 40
for store in stores:
    assert not store.warnings
    store.recorder.close()
"""


def test_history_stays_whole_and_protected_across_a_rollback(tmp_path: Path) -> None:
    old = check_out(RELEASE_0_8, tmp_path / "release")
    ahead, behind, fresh, last = stores = [Store(tmp_path / str(number)) for number in range(4)]
    fill(ahead)
    behind.copy_from(ahead)
    ahead.report(2, admitted(1))
    for store in stores:
        store.restart()
        store.now_ms = ahead.now_ms + 10_000
    command = [sys.executable, "-c", ROLLBACK, ahead.directory, behind.directory, fresh.directory]
    subprocess.run(command, cwd=old, env=environment_of(old), check=True, timeout=60)
    ahead.copy_from(fresh)
    last.copy_from(behind)
    for store in stores:
        assert (bill(store), store.operations(), store.warnings) == ([SHOP, BAKERY, BAKERY], 40, [])
        store.restart()
    flip(behind, "records", BAKERY.body)
    with pytest.raises(Refused, match="checksum"):
        bill(behind)
