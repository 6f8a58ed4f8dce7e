"""Totals that are stored in a file, with and without fencing."""

from __future__ import annotations

from pathlib import Path

from holdfast.fencing import files


class Total:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_text("0")

    def read(self, token: int) -> int:
        with files.guard(self.path, token):
            return int(self.path.read_text())

    def write(self, value: int, token: int) -> None:
        files.write(self.path, str(value), token)


class Unfenced(Total):
    def read(self, token: int) -> int:
        return int(self.path.read_text())

    def write(self, value: int, token: int) -> None:
        self.path.write_text(str(value))
