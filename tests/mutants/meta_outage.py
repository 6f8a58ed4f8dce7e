"""Bugs in what routers and SDKs do while the meta group is down."""

from __future__ import annotations

from holdfast.core import base_channel
from holdfast.core.batch import Batch
from holdfast.protocol import operations
from holdfast_router.meta.directory import Directory
from holdfast_router.sdk.listener import ClientListener
from holdfast_shard.node.meta_group import MetaPublisher

from .mutant import Mutant, Promise, Selection, patch

_HANDSHAKE = Selection(("tests/router/sdk/test_handshake.py",))
_RESTARTS = Selection(("tests/shard/node/test_meta_watch.py",))
_GREETING, _FOLLOW = MetaPublisher.initial_messages, Directory.apply_delta


def _confirms_its_snapshot(self: MetaPublisher, known_version: int = -1) -> object:
    self._is_confirmed = True
    return _GREETING(self, known_version)


def _ignores_followers(self: Directory, delta) -> bool:
    return not delta.confirmed and _FOLLOW(self, delta)


MUTANTS = (
    Mutant(
        "meta outage: a router accepts no holder", Promise.FULL_TIME,
        patch(ClientListener, "_may_welcome", lambda self, hello: self._directory.is_fresh), (_HANDSHAKE,),
    ),
    Mutant(
        "meta outage: every operation is new work", Promise.FULL_TIME,
        patch(operations, "_WITHOUT_META", b""), (_HANDSHAKE,),
    ),
    Mutant(
        "meta outage: a new router trusts no follower", Promise.FULL_TIME,
        patch(Directory, "apply_delta", _ignores_followers), (Selection(("tests/router/meta/test_directory.py",)),),
    ),
    Mutant(
        "meta outage: a restarted node confirms revoked keys", Promise.APART,
        patch(MetaPublisher, "initial_messages", _confirms_its_snapshot), (_RESTARTS,),
    ),
    Mutant(
        "meta outage: rejected acquires fill the window", Promise.FULL_TIME,
        patch(base_channel, "NO_NEW_WORK", None), (Selection(("tests/sdk/core/test_no_new_work.py",)),),
    ),
    Mutant(
        "meta outage: a write in flight during a move fills the window", Promise.FULL_TIME,
        patch(Batch, "void_non_priority", lambda self, vouched: setattr(self, "voided_indexes", [0])),
        (Selection(("tests/sdk/core/test_no_new_work.py",)),),
    ),
)  # fmt: skip
