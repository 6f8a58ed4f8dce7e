"""Saves the results of ``make mutants`` as they arrive, so that an interrupted run can be resumed."""

from __future__ import annotations

from pathlib import Path

import msgspec

from tests.support.sources import digest_of

from .catalogue import mutant
from .catching import Catch, Result


class _File(msgspec.Struct):
    sources: str
    passed: set[str]
    caught: dict[str, tuple[tuple[Catch, ...], tuple[str, ...], float]]


class Saved:
    """The results for the current sources. They are kept in ``file`` unless it is None.

    Survivors and failing test files are not saved, so a resumed run tries them again.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._content = _File(digest_of("tests"), set(), {})
        if file is not None and file.exists():
            found = msgspec.json.decode(file.read_bytes(), type=_File)
            if found.sources == self._content.sources:
                self._content = found
        self.results = {name: Result(mutant(name), *rest) for name, rest in self._content.caught.items()}

    @property
    def passed(self) -> set[str]:
        """The test files that pass without a mutant."""
        return self._content.passed

    def add_passed(self, test_file: str) -> None:
        self.passed.add(test_file)
        self._save()

    def add(self, result: Result) -> None:
        self.results[result.mutant.name] = result
        if result.catches:
            self._content.caught[result.mutant.name] = (result.catches, result.survived, result.seconds)
            self._save()

    def _save(self) -> None:
        if self._file is not None:
            self._file.parent.mkdir(exist_ok=True)
            new = self._file.with_suffix(".new")
            new.write_bytes(msgspec.json.encode(self._content))
            new.replace(self._file)
