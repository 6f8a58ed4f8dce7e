"""From level 6 on, a client chooses its number and registers it with its first batch."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.protocol.frames import CHOSEN_CLIENT_MIN, REGISTRATION_INDEX, Kind, Options, Status, decode_answer_list
from holdfast.protocol.levels import HARDENED_LEVEL
from holdfast.protocol.limits import CLIENT_IDLE_MS, TOKEN_MAX
from holdfast_shard.machine import LockMachine
from tests.shard.machine.driver import GENESIS, Answer, Cluster, Op, frame, section, unpack


def acquire(
    cluster: Cluster, number: int = CHOSEN_CLIENT_MIN, nonce: bytes = b"n" * 16, chosen_ms: int = 1000, tenant: int = 1
) -> Answer:
    batch = section(number, 1, [Op(Kind.ACQUIRE, 1, "a", ttl=1000)])
    batch.options[REGISTRATION_INDEX] = Options(request=nonce, limit=chosen_ms)
    return unpack(decode_answer_list(cluster.entry(frame(tenant, batch)).answers[0])[0])[0]


def test_copy_of_the_first_batch_gets_the_same_response_after_a_snapshot(cluster: Cluster) -> None:
    first = acquire(cluster)
    cluster.restart()
    assert (first.status, acquire(cluster), cluster.machine.counts()["clients"]) == (Status.OK, first, 1)


def test_late_first_batch_does_not_bring_a_forgotten_client_back(cluster: Cluster) -> None:
    acquire(cluster)
    for ms in (1000, CLIENT_IDLE_MS, 0):
        cluster.restart()
        cluster.pass_time(ms)
    assert acquire(cluster).status == Status.UNREGISTERED
    assert acquire(cluster, tenant=2).status == Status.OK
    assert acquire(cluster, TOKEN_MAX, chosen_ms=1001).status == Status.OK


def test_second_client_with_the_same_number_does_not_get_the_grant_of_the_first(cluster: Cluster) -> None:
    acquire(cluster)
    assert acquire(cluster, nonce=b"o" * 16).status == Status.UNREGISTERED
    assert acquire(cluster, chosen_ms=1001).status == Status.UNREGISTERED


@pytest.mark.parametrize(
    "wrong", [{"number": CHOSEN_CLIENT_MIN - 1}, {"number": TOKEN_MAX + 1}, {"nonce": b"n" * 17}, {"chosen_ms": 0}]
)
def test_invalid_registration_creates_no_client(cluster: Cluster, wrong: dict) -> None:
    assert (acquire(cluster, **wrong).status, cluster.machine.counts()["clients"]) == (Status.UNREGISTERED, 0)


def test_registration_is_ignored_below_level_6() -> None:
    assert acquire(Cluster(LockMachine(replace(GENESIS, level=HARDENED_LEVEL)))).status == Status.UNREGISTERED
