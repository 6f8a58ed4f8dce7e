"""A leader makes a new tenant's fencing tokens start above all earlier ones."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.frames import (
    CHOSEN_CLIENT_MIN,
    NONCE_BYTES,
    REGISTRATION_INDEX,
    Kind,
    Options,
    QuotaShare,
    decode_answer_list,
)
from holdfast_common.protocol.levels import STAMP_MIN, TOKENS_PER_SECOND_BITS
from holdfast_shard.machine.base import parse_entry
from holdfast_shard.node.serving.requests import GroupRequest
from holdfast_shard.node.serving.service import STAMP_LEAD_S_MAX, GroupService
from tests.shard.machine.driver import Op, frame, section
from tests.shard.node.fake_leader import Leader


def share(tenant: int, version: int = 1, stamp: int = 0) -> bytes:
    return internal_request(Kind.ALLOT, [Options(quota_share=QuotaShare(tenant, version, 9, 9, 9), limit=stamp)])


class Group(Leader):
    def __init__(self) -> None:
        super().__init__()
        self.now, self.stamp, self.stamped_entries = 0.0, STAMP_MIN, 0
        self.service = GroupService(1, self, self.machine, self.propose, lambda: self.stamp)

    def write(self, *bodies: bytes) -> int:
        """Commit the requests in one entry, and return the token in the last response, or 0."""
        for body in bodies:
            self.service.write(GroupRequest("router", 1, body))
        self.service.run_turn(self.now)
        [(_, _, entry)] = self.log
        self.stamped_entries += parse_entry(entry)[3] is not None
        self.commit()
        return decode_answer_list(self.service.replies.pop().answers)[0].tokens[0]

    def first_token(self, tenant: int) -> int:
        client = self.write(frame(tenant, section(0, 0, [Op(Kind.REGISTER)])))
        return self.write(frame(tenant, section(client, 1, [Op(Kind.ACQUIRE, 1, "orders")])))

    def add(self, tenant: int, stamp: int = 0) -> int:
        self.write(share(tenant, stamp=stamp))
        return self.first_token(tenant)


@pytest.mark.parametrize(
    ("elapsed_s", "stamp"),
    [(0, STAMP_MIN + 1000), (5, STAMP_MIN + 1005), (5, 0), (5, STAMP_MIN)],
    ids=["same second", "later", "no trusted clock", "clock set back"],
)
def test_first_token_of_new_tenant_is_above_earlier_ones(elapsed_s: int, stamp: int) -> None:
    group = Group()
    group.stamp = STAMP_MIN + 1000
    earlier = group.first_token(1)
    group.now, group.stamp = elapsed_s, stamp
    assert group.add(7) > earlier


def test_acquire_in_the_entry_of_the_first_share_gets_a_raised_token() -> None:
    group = Group()
    earlier = group.first_token(1)
    registration = Options(request=bytes(NONCE_BYTES), limit=1)
    batch = section(CHOSEN_CLIENT_MIN, 1, [Op(Kind.ACQUIRE, 1, "orders")])
    batch.options[REGISTRATION_INDEX] = registration
    assert group.write(share(7), frame(7, batch)) > earlier


@pytest.mark.parametrize("stamp", [STAMP_MIN, 0])
def test_only_the_first_share_of_a_tenant_gets_a_timestamp(stamp: int) -> None:
    group = Group()
    group.first_token(1)
    group.stamp, group.stamped_entries = stamp, 0
    group.add(7)
    group.write(share(7, version=2))
    assert group.stamped_entries == 1


@pytest.mark.parametrize("lead_s", [STAMP_LEAD_S_MAX, STAMP_LEAD_S_MAX + 1])
def test_requested_timestamp_is_used_up_to_the_limit(lead_s: int) -> None:
    assert Group().add(7, STAMP_MIN + lead_s) >> TOKENS_PER_SECOND_BITS == STAMP_MIN + STAMP_LEAD_S_MAX


def test_burst_of_new_tenants_moves_the_timestamp_ahead_only_up_to_the_limit() -> None:
    group = Group()
    for tenant in range(7, 7 + 2 * STAMP_LEAD_S_MAX):
        group.add(tenant)
    assert group.machine.stamp == STAMP_MIN + STAMP_LEAD_S_MAX
