"""The replies for libraries that would mistake an ordinary error for a result.

None of them closes the connection. That would hide the error's text from every client. If phpredis 6 finds its
connection closed before a reply, it also fails all later commands, including the renewals of its other locks.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from .protocol import TOO_LARGE
from .replies import Error, Reply, UnparsableError

_SYMFONY_INDENT: Final = re.compile(rb"\r?\n {12}\S")
_SYMFONY_OWNER: Final = re.compile(rb"[A-Za-z0-9+/]{43}=")
"""The 32 random bytes in Base64 that identify the holder of a lock or semaphore."""
_SYMFONY_PROBE_KEY: Final = b"symfony_check_support_time"
"""The key of the script that tests ``TIME``. After a misread error, Symfony expires holders by its own clock."""
_DJANGO_INCR: Final = b"return redis.call('INCRBY', KEYS[1], ARGV[1])"
_PHPREDIS_SILENT_CODES: Final = (b"ERR", b"WRONGTYPE")


def adapt_error(arguments: Sequence[bytes], error: Error) -> Reply:
    """Return the reply to a command that has failed, which is ``error`` unless the command's library misreads that."""
    name = arguments[0].lower() if len(arguments) > 2 else b""
    if name == b"eval" and _is_symfony_script(arguments, error):
        # phpredis must throw, or Symfony's semaphore would take the array for a grant.
        return UnparsableError(b"FAILED " + error.text if error.text.startswith(_PHPREDIS_SILENT_CODES) else error.text)
    if name == b"eval" and _DJANGO_INCR in arguments[1]:
        # After a ResponseError, django-redis counts with GET and SET. redis-py raises a ConnectionError for this code.
        return Error(b"LOADING " + error.text)
    if name == b"zscore" and arguments[1].endswith(b"}:weight") and _SYMFONY_OWNER.fullmatch(arguments[2]):
        return None  # Symfony asks whether it holds a semaphore, which it cannot have acquired here.
    return error


def _is_symfony_script(arguments: Sequence[bytes], error: Error) -> bool:
    """Return whether an ``EVAL`` comes from Symfony's lock or semaphore. With Predis, they take an error for true.

    The scripts differ between versions, but their indentation and owners do not. Either alone could also come from
    another client, which must get valid replies. Versions that check for errors use ``EVALSHA``.
    """
    return (
        _SYMFONY_INDENT.match(arguments[1]) is not None
        and (
            error.text.startswith(TOO_LARGE.encode())  # The parser has skipped the owner.
            or any(_SYMFONY_OWNER.fullmatch(each) or each.endswith(_SYMFONY_PROBE_KEY) for each in arguments[3:6])
        )
    )
