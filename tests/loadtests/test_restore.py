"""A short run of ``python -m loadtests.restore``."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests import restore
from tests.system.released.checkout import LAST_RELEASE, check_out


@pytest.mark.long
@pytest.mark.timeout(300)
def test_cluster_restored_from_a_backup_and_from_one_directory_keeps_its_marks_and_its_guarantees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "SECONDS_MAX", float("inf"))
    sdk = f"--sdk={check_out(LAST_RELEASE, tmp_path / 'released')}/clientsdk"
    assert restore.main(["--marks", "100", "--ttl", "4", "--seconds", "1", sdk]) == 0
