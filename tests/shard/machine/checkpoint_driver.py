"""Save and read checkpoints in a lock machine."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast_common.protocol.frames import CHECKPOINT, Kind, Options, Status
from holdfast_common.protocol.limits import METADATA_BYTES_MAX, OPERATIONS_PER_BATCH_MAX
from tests.shard.machine.driver import Answer, Client, Op

FULL = bytes(METADATA_BYTES_MAX)


def saving(name: str, token: int, sequence: int, data: bytes) -> Op:
    return Op(Kind.MARK, 0, name, CHECKPOINT, token, options=Options(metadata=data, limit=sequence))


def save(client: Client, name: str, token: int, sequence: int, data: bytes) -> Answer:
    return client.batch([saving(name, token, sequence, data)])[0]


def stored(client: Client, name: str) -> bytes:
    checkpoint = client.view(name).checkpoint
    return b"" if checkpoint is None else checkpoint.data


def in_batches(client: Client, ops: list[Op]) -> list[Answer]:
    size = OPERATIONS_PER_BATCH_MAX
    answers = [answer for at in range(0, len(ops), size) for answer in client.batch(ops[at : at + size])]
    assert {answer.status for answer in answers} == {Status.OK}
    return answers


def leave_checkpoints(client: Client, names: Sequence[str], data: bytes = FULL) -> list[int]:
    """Give each name a checkpoint and leave it free. Return the tokens that have saved them."""
    tokens = [answer.token for answer in in_batches(client, [Op(Kind.ACQUIRE, 0, name) for name in names])]
    grants = list(zip(names, tokens, strict=True))
    in_batches(client, [saving(name, token, 1, data) for name, token in grants])
    in_batches(client, [Op(Kind.RELEASE, 0, name, token=token, ttl=0) for name, token in grants])
    return tokens
