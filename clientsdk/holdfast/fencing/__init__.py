"""Stores that refuse late writes by their fencing token (``docs/guide/fencing.md``).

Each module guards one kind of store. All remember the newest token of every resource, apart from what the resource
holds, and raise :class:`TokenTooOld` for a lower one:

    from holdfast.fencing import files

    with client.lock("report") as lock:
        files.write("/srv/report.json", data, lock.token)
"""

from __future__ import annotations

from typing import Final

from holdfast.errors import InvalidArgument, Rejected

__all__ = ["TokenTooOld"]

_TOKEN_MAX: Final = (1 << 63) - 1


class TokenTooOld(Rejected):
    """The store has seen a newer token for ``resource``, so nothing was written.

    Another holder has had the lock since. Stop, and acquire the lock again before you read and write anew.
    """

    def __init__(self, resource: str, token: int, newest: int) -> None:
        super().__init__(
            f"token {token} is too old for {resource!r}, which has seen {newest}: another holder has had the lock "
            "since. Acquire it again, then read and write again"
        )
        self.resource = resource
        self.token = token
        self.newest = newest


def check_token(token: int) -> None:
    """Raise :class:`holdfast.InvalidArgument` unless ``token`` can be one."""
    if type(token) is not int or not 0 < token <= _TOKEN_MAX:
        raise InvalidArgument(f"a fencing token is an int from 1 to 2**63 - 1, such as lock.token; not {token!r}")
