"""Keeps labels out of a log below level 5 if their validity depends on the Python version.

Current routers reject such labels too, but routers of earlier releases do not. A single log entry with such a label
would stop every upgraded node.
"""

from __future__ import annotations

from contextlib import suppress

from holdfast_common.protocol.batches import command_of
from holdfast_common.protocol.changes import decode_change
from holdfast_common.protocol.errors import Code, InvalidArgument
from holdfast_common.protocol.frames import DECODE_ERRORS, decode_stamped_with_caller
from holdfast_common.protocol.levels import PORTABLE_TEXT_LEVEL
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.text.labels import check_portable_labels


def refusal_of_labels(group_request: bytes, level: int) -> Refusal | None:
    """Return the rejection for a request to the meta group, or None if the leader may propose the request."""
    if level >= PORTABLE_TEXT_LEVEL:
        return None
    try:
        batches = decode_stamped_with_caller(group_request)
    except DECODE_ERRORS:
        return None
    try:
        for stamped in batches:
            for options in stamped.batch.options.values():
                with suppress(*DECODE_ERRORS):  # not a tenant change, or invalid data that the state machine rejects
                    check_portable_labels(decode_change(command_of(options)).action)
    except InvalidArgument as error:
        return Refusal(Code.INVALID, str(error))
    return None
