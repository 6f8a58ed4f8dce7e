"""The Dockerfile builds an image in which a cluster grants a lock. buildah needs neither an engine nor a registry."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.optional import needs

from .debian import DEBIAN, debian_as_root

# The Debian root, with the downloaded wheels, stands in for python:3.11-slim.
BUILD = """
b() { buildah --root "$STORE/images" --runroot "$STORE/run" --storage-driver vfs "$@"; }
base=$(b from scratch)
root=$(b mount "$base")
cp -a "$DEBIAN/." "$root" && cp -a "$WHEELS" "$root/wheels"
b config --env PATH=/usr/sbin:/usr/bin --env MYPYC_OPT_LEVEL=0 --env PIP_NO_INDEX=1 --env PIP_FIND_LINKS=/wheels "$base"
b commit --quiet --rm "$base" python:3.11-slim >&2
b build --pull-never --ignorefile infra/docker/Dockerfile.dockerignore -f infra/docker/Dockerfile -t holdfast . >&2
b run "$(b from --pull-never holdfast)" holdfast up --listen 127.0.0.1:0 -- sh -c "$COMMAND"
"""


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(3600)
@needs(debian_as_root, "buildah", "git")
def test_image_runs_compiled_servers_that_grant_a_lock(checkout: Path, wheels: Path, tmp_path: Path) -> None:
    variables = {"BUILDAH_ISOLATION": "chroot", "BUILDAH_FORMAT": "docker"}
    variables |= {"STORE": str(tmp_path), "DEBIAN": str(DEBIAN), "WHEELS": str(wheels)}
    variables["COMMAND"] = "holdfast lock image -- id -u && holdfast status --json"
    try:
        command = ["unshare", "--mount", "sh", "-ec", BUILD]
        output = subprocess.check_output(command, cwd=checkout, env=os.environ | variables, text=True)
    finally:
        shutil.rmtree(tmp_path)
    user, status = output.split("\n", 1)
    assert user == "8420"
    assert [node["compiled"] for node in json.loads(status)["nodes"]] == [True] * 3
