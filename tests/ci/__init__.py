"""Pytest plugins that keep a busy machine from failing the tests.

``warm_start`` also runs among the tests of a release, so it cannot import today's ``tests`` package.
"""
