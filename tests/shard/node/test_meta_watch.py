"""Tests when a follower of the meta group confirms its record to routers."""

from __future__ import annotations

from types import SimpleNamespace

from holdfast.protocol.messages import Msg, decode_delta
from holdfast_shard.node.meta_group import MetaPublisher
from tests.support.tenants import meta_of


async def test_restarted_follower_confirms_its_record_only_after_it_has_caught_up_with_a_leader() -> None:
    record = meta_of()
    machine = SimpleNamespace(record=record, version=record.version, term=3, tenancy=SimpleNamespace(audit=None))
    replica = SimpleNamespace(ready=False, term=3, applied_index=10, commit_index=10)
    audit = SimpleNamespace(append_new=lambda audit: None)
    sent: list[tuple[Msg, bytes]] = []
    watch = MetaPublisher(machine, replica, audit, broadcast=lambda *message: sent.append(message), routers=lambda: 1)

    def confirms(term: int, applied: int, commit: int) -> bool:
        replica.term, replica.applied_index, replica.commit_index = term, applied, commit
        watch.after_turn()
        return any(kind == Msg.TENANTS and decode_delta(body).confirmed for kind, body in watch.initial_messages())

    assert not confirms(3, 10, 10), "it has only its snapshot"
    assert not confirms(3, 11, 12), "it has not applied all committed entries"
    assert not confirms(4, 12, 12), "it has no entry of the current leader"
    assert sent == []
    machine.term = 4
    assert confirms(4, 13, 13)
    assert sent == watch.initial_messages()[1:]
    assert confirms(5, 13, 13), "the record stays confirmed after the leader is lost"
    watch.close()
