"""Transports, which do the I/O for the sans-io back ends in :mod:`holdfast.core`."""
