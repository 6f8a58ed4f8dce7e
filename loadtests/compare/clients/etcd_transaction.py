"""The cheapest possible lock on etcd.

One transaction creates a key under the lease unless the key exists. Another deletes the key if it is still the one that
this client created.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any

from . import Refused
from .etcd_calls import ERRORS, MESSAGES, Session, session

__all__ = ["ERRORS", "connect"]


def putting(key: bytes, lease: int) -> Any:
    return MESSAGES.TxnRequest(
        compare=[MESSAGES.Compare(target=MESSAGES.Compare.CREATE, key=key, create_revision=0)],
        success=[MESSAGES.Operation(put=MESSAGES.PutRequest(key=key, lease=lease))],
    )


def deleting(key: bytes, revision: int) -> Any:
    return MESSAGES.TxnRequest(
        compare=[MESSAGES.Compare(target=MESSAGES.Compare.CREATE, key=key, create_revision=revision)],
        success=[MESSAGES.Operation(delete_range=MESSAGES.DeleteRangeRequest(key=key))],
    )


class Transactions:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._transact = session.call("/etcdserverpb.KV/Txn", "TxnRequest", "TxnResponse")
        self._timeout_s = session.call_timeout_s

    async def acquire(self, name: str) -> tuple[bytes, int]:
        key = name.encode()
        response = await self._transact(putting(key, self._session.lease), timeout=self._timeout_s)
        if not response.succeeded:
            raise Refused(name)
        return key, response.header.revision

    def release(self, held: tuple[bytes, int]) -> Awaitable[Any]:
        return self._transact(deleting(*held), timeout=self._timeout_s)

    async def close(self) -> None:
        await self._session.close()


async def connect(target: Mapping[str, Any], workers: int) -> Transactions:
    return Transactions(await session(target))
