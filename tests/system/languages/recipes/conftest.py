from __future__ import annotations

from contextlib import ExitStack
from functools import cache
from subprocess import PIPE

import pytest

from tests.support.optional import require

from ..scenario import Program
from .programs import NEEDS, build


@pytest.fixture(scope="session")
def command_of(tmp_path_factory):
    return cache(lambda language: build(language, tmp_path_factory.mktemp(language)))


@pytest.fixture
def start_in(command_of, cluster):
    """Return a function that starts a language's program, which is killed when the test ends."""

    def start(language, *arguments, url="", on=cluster):
        require(*NEEDS[language])
        command = [*command_of(language), *map(str, arguments)]
        return stack.enter_context(Program(command, on, url, PIPE))

    with ExitStack() as stack:
        yield start


@pytest.fixture
def name(request):
    """Return a name that needs escaping in JSON and in a query."""
    return f'{request.node.name} +&#?%2F/"\\'
