"""The parts of :mod:`holdfast.sync`."""
