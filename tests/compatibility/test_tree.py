"""A release's tests run unedited, and never against the release's own code."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.sources import PRODUCT, ROOT
from tests.system.released.checkout import LAST_RELEASE, check_out, environment_of

from .tree import SetupError, build_tree, verify_tree


def test_checkout_without_history_is_rejected_with_advice(tmp_path):
    with pytest.raises(SetupError, match=f"need git and the commit {LAST_RELEASE}.*unshallow"):
        build_tree(tmp_path, LAST_RELEASE, tmp_path / "tree")


@pytest.mark.long
def test_only_product_is_replaced_and_released_product_is_rejected(tmp_path, monkeypatch):
    released, tree = check_out(LAST_RELEASE, tmp_path / "released"), tmp_path / "tree"
    build_tree(ROOT, LAST_RELEASE, tree)
    verify_tree(ROOT, tree)
    changed = subprocess.check_output(["git", "diff", "--name-only", LAST_RELEASE], cwd=tree, text=True).split()
    assert {path.partition("/")[0] for path in changed} <= {part.partition("/")[0] for part in PRODUCT}
    assert (tree / "infra/holdfast_cli/program.py").exists()
    assert not [path for path in changed if path.endswith(".md")]

    with pytest.raises(SetupError, match="product files"):
        verify_tree(ROOT, released)
    monkeypatch.setenv("PYTHONPATH", environment_of(released)["PYTHONPATH"])
    with pytest.raises(SetupError, match="must import Holdfast from"):
        verify_tree(ROOT, tree)
