"""Checks labels: the display name and plan of a tenant, and the name and prefix of a key."""

from __future__ import annotations

from holdfast_common.protocol.changes import Action, CreateKey, CreateTenant, SetTenant
from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.levels import PORTABLE_TEXT_LEVEL

from .characters import is_version_dependent, pythons_where_printable


def check_portable_labels(action: Action) -> None:
    """Raise :class:`InvalidArgument` if versions of Python disagree on whether a label of ``action`` is printable.

    Below level 5, such a change must not enter the Raft log, because replicas could apply it differently.
    """
    for label in _labels_of(action):
        if is_version_dependent(pythons_where_printable(label)):
            character = next(
                each for each in dict.fromkeys(label) if is_version_dependent(pythons_where_printable(each))
            )
            raise InvalidArgument(
                f"below level {PORTABLE_TEXT_LEVEL}, the names of tenants, plans and keys and the prefixes of keys "
                "must consist "
                f"of characters of Unicode 14, got U+{ord(character):04X}: leave it out, or run 'holdfast upgrade'"
            )


def _labels_of(action: Action) -> list[str]:
    labels: list[str] = []
    if isinstance(action, CreateTenant | SetTenant):
        labels += [action.display or "", action.plan or ""]
    if isinstance(action, CreateTenant | CreateKey) and action.key is not None:
        labels += [action.key.name, action.key.prefix]
    return labels
