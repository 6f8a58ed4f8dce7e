"""Bugs with which a Redis library mistakes an error for a result."""

from __future__ import annotations

from holdfast_router.resp import connection, library_errors

from .mutant import Mutant, Promise, Selection, patch

_LIBRARIES = "tests/system/integration/faults/test_redis_libraries.py"

MUTANTS = (
    Mutant(
        "Symfony gets ordinary errors", Promise.ONE_HOLDER,
        patch(connection, "adapt_error", lambda arguments, error: error),
        (Selection((f"{_LIBRARIES}::test_symfony_throws_for_a_forbidden_or_invalid_lock",), children=True),),
        undoes_default=True,
    ),
    Mutant(
        "django-redis gets an ordinary error for incr", Promise.COUNTED,
        patch(library_errors, "_DJANGO_INCR", b"no script contains this"),
        (Selection((f"{_LIBRARIES}::test_django_incr_fails_instead_of_counting_with_two_commands",), children=True),),
        undoes_default=True,
    ),
)  # fmt: skip
