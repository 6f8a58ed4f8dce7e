"""Splits the parameters of a test between the fast tests and the long ones."""

from __future__ import annotations

import pytest


def mostly_long(values, fast=1):
    """Return the values for ``parametrize`` with one argument, with all but the first ``fast`` marked ``long``."""
    values = list(values)
    return [*values[:fast], *(pytest.param(value, marks=pytest.mark.long) for value in values[fast:])]
