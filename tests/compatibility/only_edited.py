"""A pytest plugin that leaves out the test functions that ``only_edited.json`` maps to false.

It runs among the tests of a release, so it cannot import today's ``tests`` package.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

LIST = Path(__file__).with_suffix(".json")


class Selection:
    def __init__(self, config: pytest.Config) -> None:
        edited = json.loads(LIST.read_text())
        self._config = config
        self._named = {self._node_id(argument) for argument in config.args if "::" in argument}
        self._repeats = {test for test in edited if not edited[test]}
        self._ignored = set(map(_file, edited)) - set(map(_file, [*edited.keys() - self._repeats, *self._named]))
        # pytest does not consult pytest_ignore_collect for its arguments.
        config.args = [argument for argument in config.args if self._node_id(argument) not in self._ignored]

    def _node_id(self, argument: str | Path) -> str:
        path, separator, name = str(argument).partition("::")
        return os.path.relpath(path, self._config.rootpath) + separator + name

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return self._node_id(collection_path) in self._ignored or None

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        repeats = set(filter(self._is_repeat, items))
        self._config.hook.pytest_deselected(items=[item for item in items if item in repeats])
        items[:] = [item for item in items if item not in repeats]

    def _is_repeat(self, item: pytest.Item) -> bool:
        function = item.nodeid.partition("[")[0]
        ids = {function, *(node.nodeid for node in item.listchain())}
        return function in self._repeats and ids.isdisjoint(self._named)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus != pytest.ExitCode.NO_TESTS_COLLECTED or hasattr(self._config, "workerinput"):
            return
        if self._named:
            print("\nNo test has that id.")
        elif self._config.option.keyword:
            print("\nNo edited test matches -k. Check the expression, or add --all.")
        else:
            print("\nNothing to run: no test of this selection has been edited. Add --all to run the others.")
            session.exitstatus = pytest.ExitCode.OK


def pytest_configure(config: pytest.Config) -> None:
    # Under xdist, pytest reports a missing path like an empty selection.
    for path in map(_file, config.args):
        if not Path(path).exists():
            raise pytest.UsageError(f"the selected tests must exist in the release, got {path}")
    config.pluginmanager.register(Selection(config))


def _file(test: str) -> str:
    return test.partition("::")[0]
