"""Without consent, a node leaves the data of an old level exactly as its release has written it."""

from __future__ import annotations

import pytest

from ..integration.running import holdfast
from .crashes import CRASHES
from .samples import BELOW_SERVING_LEVEL, SAMPLES, WITH_SLOT_MOVES, files_in, reserved_ports, unpack

pytestmark = [pytest.mark.long, pytest.mark.timeout(480)]

STEPS = ("stop all routers and nodes", "copy every data directory", "--raise-level")


@pytest.mark.parametrize(
    ("folder", "version"),
    [
        pytest.param(CRASHES, BELOW_SERVING_LEVEL[0], marks=pytest.mark.suite("test-long")),
        *((CRASHES, version) for version in BELOW_SERVING_LEVEL[1:]),
        *((SAMPLES, version) for version in BELOW_SERVING_LEVEL if version in WITH_SLOT_MOVES),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_each_old_node_exits_with_code_3_names_the_steps_and_changes_no_file(folder, version, tmp_path):
    unpack(folder / f"{version}.tar.xz", tmp_path)
    before = files_in(tmp_path)
    directories = [file.parent for file in tmp_path.glob("*/*/identity")]
    assert directories
    with reserved_ports():  # The node would follow another test's copy of its cluster.
        for directory in directories:
            settings = [f"--config={file}" for file in directory.parent.glob("holdfast.toml")]
            done = holdfast("node", "run", *settings, "--data", str(directory))
            assert done.returncode == 3, (directory, done.stderr)
            assert all(step in done.stderr for step in STEPS), done.stderr
    assert files_in(tmp_path) == before
