"""A registry of mutant patches."""

from __future__ import annotations

from collections.abc import Callable

import pytest

Mutant = Callable[[pytest.MonkeyPatch], None]


class Mutants(dict[str, Mutant]):
    """A dict of patches, keyed by the name of each patch function."""

    def add(self, patch: Mutant) -> Mutant:
        self[patch.__name__] = patch
        return patch
