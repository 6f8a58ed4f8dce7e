"""Deliberate bugs (mutants), with at least one for every guarantee, and the tests that must detect them.

A mutant monkeypatches production code. ``make mutants`` shows which test or simulator seed catches each one. A mutant
that survives reveals a gap in the tests.
"""
