"""``--release`` selects the releases, and all other arguments reach pytest."""

from __future__ import annotations

import pytest

from .__main__ import RELEASES, parse_arguments, unedited_tests

OPTIONS = ["-n", "0", "-m", "not long", "-ra", "tests/sdk"]


@pytest.mark.parametrize(
    ("selection", "versions"),
    [([], list(RELEASES)), (["--release", "0.5.0"], ["0.5.0"]), (["--release=newest"], list(RELEASES)[-1:])],
)
def test_release_option_selects_versions_and_is_not_passed_on(selection, versions):
    assert parse_arguments([*OPTIONS[:2], *selection, *OPTIONS[2:]]) == (versions, OPTIONS)


def test_edited_option_keeps_tests_that_were_changed_or_removed_or_whose_helper_was(tmp_path):
    released = dict.fromkeys(["a/test_same", "a/test_changed", "a/test_gone", "b/conftest", "b/c/test_same"], "")
    current = {**released, "a/test_changed": "pass", "b/conftest": "pass"}
    del current["a/test_gone"]
    for tree, files in (("old", released), ("new", current)):
        for name, text in files.items():
            file = tmp_path / tree / "tests" / f"{name}.py"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
    assert unedited_tests(tmp_path / "old", tmp_path / "new") == [tmp_path / "old/tests/a/test_same.py"]


def test_unknown_release_is_rejected_with_the_known_ones(capsys):
    with pytest.raises(SystemExit):
        parse_arguments(["--release", "0.4.0"])
    assert "0.5.0" in capsys.readouterr().err
