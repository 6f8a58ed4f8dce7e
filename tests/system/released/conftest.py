"""Fixtures for the tests of several releases."""

import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def short_path():
    """Return a directory for a socket, whose path has at most 107 bytes. pytest's own folders can exceed that."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)
