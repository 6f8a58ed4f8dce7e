"""``--release`` and ``--all`` select the tests, and all other arguments reach pytest."""

from __future__ import annotations

import pytest

from .__main__ import RELEASES, has_passed, parse_arguments

OPTIONS = ["-n", "0", "-m", "not long", "-ra", "tests/sdk"]


@pytest.mark.parametrize(
    ("selection", "versions"),
    [([], list(RELEASES)), (["--release", "0.5.0"], ["0.5.0"]), (["--release=newest"], list(RELEASES)[-1:])],
)
def test_release_option_selects_versions_and_is_not_passed_on(selection, versions):
    assert parse_arguments([*OPTIONS[:2], *selection, *OPTIONS[2:]]) == (versions, False, OPTIONS)


def test_all_option_is_not_passed_on():
    assert parse_arguments(["--all", *OPTIONS]) == (list(RELEASES), True, OPTIONS)


@pytest.mark.parametrize(("codes", "passed"), [([0, 0], True), ([5, 0], True), ([5, 5], False), ([0, 1], False)])
def test_run_passes_if_a_release_has_matching_tests_and_none_fails(codes, passed):
    assert has_passed(codes) == passed


def test_unknown_release_is_rejected_with_the_known_ones(capsys):
    with pytest.raises(SystemExit):
        parse_arguments(["--release", "0.4.0"])
    assert "0.5.0" in capsys.readouterr().err
