"""Bugs in when a client keeps its number, and when it takes a new one."""

from holdfast._client.negative_cache import NegativeCache
from holdfast.core import write_channel
from holdfast.core.base_channel import Channel
from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient, Lease
from holdfast.core.lock import Hold
from holdfast.core.write_channel import WriteChannel

from .mutant import Mutant, Promise, Selection, patch

_COPIES = Selection(("tests/sdk/core/test_restored_copies.py",))
_PAUSES = Selection(("tests/sdk/core/test_pauses.py",))
_CHECK, _START, _MAY_DROP = GroupClient.check_old_number, ClientCore.start, GroupClient._may_drop_number
_KEEP = WriteChannel.keep_client


def _takes_every_pause_for_a_restore(self, now_ms):
    self.has_reconnected = True
    _CHECK(self, now_ms)


def _sends_no_ping(self, now_ms):
    if self.has_reconnected:
        _CHECK(self, now_ms)


def _overlooks_a_move(self, *arguments, **keywords):
    before = {group: group.has_reconnected for group in self.groups.values()} if self.connected else {}
    _START(self, *arguments, **keywords)
    for group, has_reconnected in before.items():
        group.has_reconnected = has_reconnected


def _keeps_the_number_for_a_query(self, now_ms):
    return _MAY_DROP(self, now_ms) and not any(isinstance(each, Hold | Lease) for each in self.reads.callers())


def _releases_as_a_holder(self, name):
    entry = self._entries.get(name)
    if entry is not None and not entry.waiters:
        self._entries.pop(name).hold.cancel_or_release()


MUTANTS = (
    Mutant(
        "every pause costs a client record", Promise.NOTHING_LEFT,
        patch(GroupClient, "check_old_number", _takes_every_pause_for_a_restore), (_PAUSES,), undoes_default=True,
    ),
    Mutant(
        "an old client number is used without a ping", Promise.ONE_HOLDER,
        patch(GroupClient, "check_old_number", _sends_no_ping), (_COPIES,), undoes_default=True,
    ),
    Mutant(
        "a client number survives a move to another router", Promise.ONE_HOLDER,
        patch(ClientCore, "start", _overlooks_a_move), (_PAUSES,), undoes_default=True,
    ),
    Mutant(
        "a PONG counts from its arrival", Promise.ONE_HOLDER,
        patch(WriteChannel, "keep_client", lambda self, owned_wall_ms: _KEEP(self, self._runtime.wall())),
        (_PAUSES,), undoes_default=True,
    ),
    Mutant(
        "a write that waits for the ping stays with a silent router", Promise.ANSWERED,
        patch(GroupClient, "busy", property(lambda self: self.writes.busy or self.reads.busy)),
        (_PAUSES,), undoes_default=True,
    ),
    Mutant(
        "a client shares its next sequence numbers with its copies", Promise.ONCE,
        patch(write_channel, "SEQS_LEFT_TO_COPIES", 0), (_COPIES,), undoes_default=True,
    ),
    Mutant(
        "the query of an expired lease keeps copies on one number", Promise.ONE_HOLDER,
        patch(GroupClient, "_may_drop_number", _keeps_the_number_for_a_query), (_COPIES,), undoes_default=True,
    ),
    Mutant(
        "a response under the old client number is applied to a new lock", Promise.HEALTHY,
        patch(Channel, "discard_callers", lambda self, is_obsolete: None), (_COPIES,), undoes_default=True,
    ),
    Mutant(
        "the release of a cache entry keeps copies on one number", Promise.ONE_HOLDER,
        patch(NegativeCache, "release", _releases_as_a_holder), (_COPIES,), undoes_default=True,
    ),
)  # fmt: skip
