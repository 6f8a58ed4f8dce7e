"""Runs commands in the test's process, because starting each takes longer than running it."""

from __future__ import annotations

import re
import shlex

import pytest

from holdfast_cli.program import run_program


class Shell:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch, self._capfd = monkeypatch, capfd
        self.out = self.err = ""

    def export(self, **variables: str) -> None:
        for name, value in variables.items():
            self._monkeypatch.setenv(name, value)

    def run(self, line: str, code: int | None = 0) -> str:
        """Run a command, and return its standard error followed by its output. With None, any exit code is fine."""
        actual = run_program(shlex.split(line.removeprefix("holdfast ")))
        self.out, self.err = self._capfd.readouterr()
        assert code in (None, actual), self.err
        return self.err + self.out

    def advice(self) -> str:
        """Return the last command that the previous one has recommended."""
        return str(re.findall(r"(?:'|run: )(holdfast [^'\n]*)", self.err)[-1])
