"""The errors of ``holdfast init``. Each message names the cause and the fix."""

from __future__ import annotations


class FoundingError(Exception):
    """The nodes, the record and the options do not fit together."""


class ClusterExists(FoundingError):
    """A node belongs to a cluster that is not the record's, or is joining one."""


class FoundersLost(FoundingError):
    """So many identities of the record are gone that its cluster can never serve."""


class Denied(FoundingError):
    """A node has rejected the token or the certificate."""


class RecordUnusable(FoundingError):
    """The record cannot be read or written."""


class TimedOut(FoundingError):
    """Nothing has progressed for too long. The command can be repeated."""
