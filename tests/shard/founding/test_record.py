"""The file that holds the record of ``holdfast init``."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_shard.founding.errors import RecordUnusable
from holdfast_shard.founding.record import RecordFile, load_record


def test_second_record_does_not_replace_the_first(tmp_path: Path) -> None:
    file = RecordFile(tmp_path / "prod.json")
    assert file.read() is None
    file.create(b"first")
    file.create(b"second")
    assert file.read() == b"first"
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("prod.json", 0o600)]


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff\x00", b'{"cluster": "c", "api_key": "hf_'])
def test_other_file_is_rejected_and_kept(tmp_path: Path, content: bytes) -> None:
    (path := tmp_path / "prod.json").write_bytes(content)
    with pytest.raises(RecordUnusable, match="is not a record"):
        load_record(RecordFile(path))
    assert path.read_bytes() == content


def test_dangling_link_is_not_taken_for_a_missing_record(tmp_path: Path) -> None:
    (path := tmp_path / "prod.json").symlink_to(tmp_path / "unmounted" / "prod.json")
    with pytest.raises(RecordUnusable, match="cannot read"):
        RecordFile(path).read()
