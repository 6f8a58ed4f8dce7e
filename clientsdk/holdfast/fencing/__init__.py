"""Helpers that make a store reject late writes by checking their fencing token (``docs/guide/fencing.md``).

Each module guards one kind of store. It records the newest token of every resource, separately from the resource's
data, and raises :class:`TokenTooOld` for a lower token::

    from holdfast.fencing import files

    with client.lock("report") as lock:
        files.write("/srv/report.json", data, lock.token)
"""

from __future__ import annotations

from ast import literal_eval
from typing import Final

from holdfast._util.store_usage import usage
from holdfast.errors import InvalidArgument, Rejected
from holdfast_common.protocol.error_messages import QUOTED, accepts_message

__all__ = ["TokenTooOld"]

_TOKEN_MAX: Final = (1 << 63) - 1


class TokenTooOld(Rejected):
    """The store has seen a newer token for the resource, so nothing was written.

    Another client has held the lock in the meantime. Acquire the lock again, then repeat both the read and the write.

    Attributes:
        resource: The name of the resource.
        token: The token that was rejected.
        newest: The newest token that the store has seen.
    """

    @accepts_message(
        rf"token (?P<token>\d+) is too old for (?P<resource>{QUOTED}), which has seen (?P<newest>\d+)",
        resource=literal_eval,
        token=int,
        newest=int,
    )
    def __init__(self, resource: str, token: int, newest: int) -> None:
        super().__init__(
            f"token {token} is too old for {resource!r}, which has seen {newest}: another holder has had the lock "
            "since. Acquire it again, then read and write again"
        )
        self.resource = resource
        self.token = token
        self.newest = newest


def check_token(token: int) -> None:
    """Raise :class:`holdfast.InvalidArgument` unless ``token`` is a valid fencing token."""
    usage.has_new_tokens = True
    if type(token) is not int or not 0 < token <= _TOKEN_MAX:
        raise InvalidArgument(f"a fencing token must be an int from 1 to 2**63 - 1, such as lock.token, got {token!r}")
