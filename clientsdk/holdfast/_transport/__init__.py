"""Transports: the code that does the I/O of the sans-io back ends in :mod:`holdfast.core`."""
