"""Pytest plugins that keep a busy machine from failing the tests.

They also run among the tests of a release, so they cannot import today's ``tests`` package.
"""
