"""A prefix watch reports the shard groups whose locks it lacks."""

from __future__ import annotations

import itertools

import pytest

import holdfast
from holdfast.core.watch import _Part
from holdfast_router.operations.requests import Acquire, Watch
from holdfast_router.operations.streams import Coverage
from tests.router.routers import Node
from tests.support.polling import until


@pytest.mark.long
async def test_prefix_watch_is_incomplete_until_it_has_shown_the_locks_of_every_group(tmp_path, monkeypatch):
    node = Node(tmp_path / "cluster", 2)
    router = await node.router()
    try:
        core = router.operations._core_of(1)
        names = [
            next(name for name in map(str, itertools.count()) if core.group_of(name).number == group)
            for group in (1, 2)
        ]
        for name in names:
            await router.operations.acquire(node.caller(router), Acquire(name=name, ttl_ms=60_000))
        held_back, read = [], _Part._read
        monkeypatch.setattr(_Part, "_read", lambda part: held_back.append(part) if part.group == 2 else read(part))
        monkeypatch.setattr(router.operations, "_leaders", lambda: {2: 0})
        await router.listen("127.0.0.1", 0, None)
        async with holdfast.connect(f"holdfast://{router.address}", node.key) as client:
            shown = await router.operations.watch(node.caller(router), Watch(prefix=""))
            watching = client.watch(prefix="")
            assert await anext(shown) == Coverage([2])
            assert (await anext(shown)).name == (await anext(watching)).name == names[0]
            assert not watching.is_complete
            await until(lambda: len(set(held_back)) == 2)
            for part in set(held_back):
                read(part)
            assert (await anext(shown)).name == (await anext(watching)).name == names[1]
            assert await anext(shown) == Coverage([])
            assert watching.is_complete
            shown.end()
    finally:
        await router.close()
        assert node.process.stop() == 0
