"""The implementation of :mod:`holdfast.sync`."""
