"""A worker that takes its share of twelve partitions, while other workers join, leave and die."""

import asyncio
import hashlib
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress

import holdfast

PARTITIONS = [f"partitions/{number}" for number in range(12)]
TTL_S = float(os.environ.get("WORKER_TTL_S", "10"))


def owner(partition: str, workers: set[str]) -> str | None:
    """Choose a partition's worker. When a worker joins or leaves, only its own partitions move."""
    # Python's hash() would differ between processes.
    return max(workers, key=lambda worker: hashlib.sha256(f"{worker} {partition}".encode()).digest(), default=None)


async def hold(client: holdfast.Client, name: str, work: Callable[[holdfast.Lock], Awaitable[None]]) -> None:
    """Do the work under a lock until this task is cancelled. Start again after a loss or an outage."""
    while True:
        with suppress(holdfast.LockLost, holdfast.Unavailable, holdfast.OutcomeUnknown):
            async with client.lock(name, ttl=TTL_S) as lock:
                await work(lock)


async def stay(lock: holdfast.Lock) -> None:
    await asyncio.Event().wait()


async def consume(lock: holdfast.Lock) -> None:
    offset = int(await lock.load_checkpoint() or 0)
    while True:
        print(lock.name, "offset", offset, "token", lock.token, flush=True)  # Work here, and fence your writes.
        offset += 1
        await lock.save_checkpoint(str(offset))
        await asyncio.sleep(1)


async def take_share(client: holdfast.Client, me: str) -> None:
    workers: set[str] = set()
    consumers: dict[str, asyncio.Task[None]] = {}
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(hold(client, me, stay))  # This lock tells the others that the worker is alive.
        async for worker in client.watch(prefix="workers/"):
            if worker.held:
                workers.add(worker.name)
            else:
                workers.discard(worker.name)
            for partition in PARTITIONS:
                is_mine = owner(partition, workers) == me
                if is_mine and partition not in consumers:
                    consumers[partition] = tasks.create_task(hold(client, partition, consume))
                elif not is_mine and partition in consumers:
                    consumers.pop(partition).cancel()  # The task stops its work, and then releases the lock.


async def main(name: str) -> None:
    async with holdfast.connect() as client:
        share = asyncio.create_task(take_share(client, f"workers/{name}"))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, share.cancel)
        with suppress(asyncio.CancelledError):  # SIGTERM or Ctrl-C
            await share


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
