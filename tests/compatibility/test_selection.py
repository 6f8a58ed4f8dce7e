"""A release's test runs unless a newer tree runs it in the same form."""

from __future__ import annotations

import subprocess
from functools import partial

import pytest

from .__main__ import must_pass
from .selection import changed_helpers, current_files, find_edited

FILE = "tests/sdk/test_a.py"
SOURCE = '''
"""A docstring."""
from .helpers import start

pytestmark = pytest.mark.usefixtures("by_mark")
PAGE = Path(__file__).parents[2] / "docs" / "guide" / "sdk.md"
LIMIT: int = 1
CASES = [2]
CASES.append(3)

def helper():
    return LIMIT

@pytest.fixture(autouse=True)
def automatic(): return 4

@pytest.fixture
def by_mark(): return 5

@pytest.fixture(name="renamed")
def original(): return 6

@pytest.fixture
def service(): return 7

@pytest.mark.parametrize("case", [*CASES, 8, (9, 10)])
def test_function(case, renamed, client):
    assert start(helper())

def test_page():
    assert PAGE

class TestGroup:
    SIZE = 11
    def test_first(self): assert 12
    def test_second(self): assert 13
'''
FIXTURES = "@pytest.fixture\ndef client(service): return 14"
RELEASED = {
    FILE: SOURCE,
    "tests/sdk/conftest.py": FIXTURES,
    "docs/guide/sdk.md": "example",
    "docs/guide/cli.md": "other",
}
METHODS = {"TestGroup::test_first", "TestGroup::test_second"}
ALL = {"test_function", "test_page", *METHODS}


def encoded(files):
    return {path: text.encode() for path, text in files.items()}


def edited(*newer, released=RELEASED, runs=lambda _: True):
    found = find_edited(encoded(released), released, [(encoded(tree), runs) for tree in newer])
    return {test.partition("::")[2] for test in found if found[test]}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("assert start", "assert not start", {"test_function"}),
        ("def test_function", "def other_function", {"test_function"}),
        ("return LIMIT", "return 0", {"test_function"}),
        ("int = 1", "int = 0", {"test_function"}),
        ("= [2]", "= []", ALL),
        ("append(3)", "append(0)", ALL),
        ("return 4", "return 0", ALL),
        ("return 5", "return 0", ALL),
        ("return 6", "return 0", {"test_function"}),
        ("return 7", "return 0", {"test_function"}),
        (" 8,", "", {"test_function"}),
        ('pytest.mark.usefixtures("by_mark")', "[]", ALL),
        ("SIZE = 11", "SIZE = 0", METHODS),
        ("assert 12", "assert 0", {"TestGroup::test_first"}),
        ("LIMIT: int", "os.environ['A'] = 'b'\nLIMIT: int", ALL),
        ("import start", "import weaker as start", {"test_function"}),
        ("LIMIT: int", "from holdfast import renamed as helper\nLIMIT: int", {"test_function"}),
        ("A docstring.", "Another one.", set()),
        ("def helper():", 'def unused(): pass\ndef helper():\n    """Explain."""  # why', set()),
    ],
)
def test_edit_selects_the_tests_that_use_the_definition(old, new, expected):
    assert edited(RELEASED | {FILE: SOURCE.replace(old, new)}) == expected


@pytest.mark.parametrize(
    ("old", "new", "affected"),
    [
        ("def test_page", "@MARK\ndef test_page", {"test_page"}),
        ("class TestGroup", "@MARK\nclass TestGroup", METHODS),
        ('pytest.mark.usefixtures("by_mark")', '[MARK, pytest.mark.usefixtures("by_mark")]', ALL),
        ("LIMIT: int", "pytestmark = MARK\nLIMIT: int", ALL),
        (" 8,", " pytest.param(8, marks=MARK),", {"test_function"}),
        ("(9, 10)", "pytest.param(9, 10, marks=[MARK])", {"test_function"}),
    ],
)
def test_mark_is_an_edit_only_if_it_stops_the_test(old, new, affected):
    def edited_by(mark):
        return edited(RELEASED | {FILE: SOURCE.replace(old, new.replace("MARK", mark))})

    for mark in ("pytest.mark.long", "pytest.mark.suite('test')", "needs('go')", "needs_redis"):
        assert not edited_by(mark)
    for mark in ("soak", "skip", "skipif(True)", "xfail(reason='')"):
        assert edited_by(f"pytest.mark.{mark}") == affected


def moved_to(path):
    source = SOURCE.replace("from .helpers", "from tests.support.helpers").replace("parents[2]", "parents[3]")
    return RELEASED | {FILE: "", path: source}


def test_moved_file_is_not_edited():
    assert not edited(moved_to("tests/sdk/locks/test_b.py"))


def test_copy_with_fixture_of_another_folder_does_not_stand_in():
    assert edited(moved_to("tests/sdk/kit/test_a.py") | {"tests/sdk/kit/conftest.py": FIXTURES}) == {"test_function"}


def test_copy_under_another_automatic_fixture_does_not_stand_in():
    fixture = "@pytest.fixture(autouse=True)\ndef patched(): pass"
    assert edited(moved_to("tests/sdk/kit/test_a.py") | {"tests/sdk/kit/conftest.py": fixture}) == ALL


def test_copy_in_any_newer_tree_stands_in():
    assert not edited({}, RELEASED, {})


@pytest.mark.parametrize(
    ("failures", "expected"), [(set(), set()), ({FILE}, ALL), ({f"{FILE}::test_page"}, {"test_page"})]
)
def test_copy_that_is_expected_to_fail_does_not_stand_in(failures, expected):
    assert edited(RELEASED, runs=partial(must_pass, failures)) == expected


@pytest.mark.parametrize(("folder", "expected"), [("cli", set()), ("client", {"test_a"}), ("shard", {"test_a"})])
def test_copy_outside_the_public_tests_does_not_stand_in(folder, expected):
    source = "def test_a(): pass"
    newer = {f"tests/{folder}/test_a.py": source}
    assert edited(newer, released={FILE: source}, runs=partial(must_pass, set())) == expected


@pytest.mark.parametrize(("page", "expected"), [("docs/guide/sdk.md", {"test_page"}), ("docs/guide/cli.md", set())])
def test_changed_page_selects_the_tests_that_name_it(page, expected):
    assert edited(RELEASED | {page: "changed"}) == expected


def test_changed_page_selects_the_tests_whose_helper_names_it():
    released = RELEASED | {"tests/sdk/helpers.py": 'PAGE = "docs/guide/cli.md"'}
    assert edited(released | {"docs/guide/cli.md": "changed"}, released=released) == {"test_function"}


def test_imported_test_is_compared_with_its_definition():
    released = {"tests/sdk/test_b.py": "from .test_a import test_it", FILE: "def test_it(): assert 1"}
    newer = encoded(released | {FILE: "def test_it(): assert 2"})
    found = find_edited(encoded(released), released, [(newer, lambda _: True)])
    assert found == {"tests/sdk/test_b.py::test_it": True, f"{FILE}::test_it": True}


def test_helpers_are_reported_if_changed_or_removed_but_not_if_moved():
    released = {"tests/a/moved.py": "from .x import y\nA = 1", "tests/a/weak.py": "B = 1", "tests/a/gone.go": "go"}
    newer = {"tests/a/b/moved.py": "from ..x import y\nA = 1", "tests/a/weak.py": "B = 0"}
    released[FILE] = SOURCE
    assert changed_helpers(encoded(released), released, encoded(newer)) == ["tests/a/weak.py", "tests/a/gone.go"]


def test_checkout_counts_with_its_uncommitted_changes(tmp_path):
    (tests := tmp_path / "tests").mkdir()
    for name in ("edited", "moved"):
        (tests / name).write_text("old")
    for command in ("init", "add ."):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    (tests / "edited").write_text("new")
    (tests / "moved").rename(tests / "untracked")
    assert current_files(tmp_path) == {"tests/edited": b"new", "tests/untracked": b"old"}
