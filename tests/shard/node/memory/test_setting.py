"""The setting ``memory-limit``."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_common.protocol.limits import MEMORY_LIMIT_BYTES_MIN
from holdfast_common.servers.settings import SettingError, configure


@pytest.mark.parametrize(("text", "size"), [("0", 0), (str(MEMORY_LIMIT_BYTES_MIN), 64 << 20), ("2GiB", 2 << 30)])
def test_memory_limit_accepts_bytes_and_units(text: str, size: int) -> None:
    assert configure("node", {"memory_limit": text}, {}).values["memory_limit"] == size


@pytest.mark.parametrize("text", ["-1", "256", str(MEMORY_LIMIT_BYTES_MIN - 1), "80%", "much"])
def test_invalid_memory_limit_is_rejected(text: str) -> None:
    with pytest.raises(SettingError, match="--memory-limit: must be"):
        configure("node", {"memory_limit": text}, {})


@pytest.mark.parametrize(("line", "size"), [("", None), ("memory-limit = 0", 0), ('memory-limit = "1GiB"', 1 << 30)])
def test_file_tells_no_memory_limit_from_a_disabled_guard(tmp_path: Path, line: str, size: int | None) -> None:
    (tmp_path / "holdfast.toml").write_text(f"[node]\n{line}\n")
    assert configure("node", {"config": str(tmp_path / "holdfast.toml")}, {}).values["memory_limit"] == size
