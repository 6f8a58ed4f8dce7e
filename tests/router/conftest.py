from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from holdfast_router.process import Router
from tests.router.routers import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    node = Node(tmp_path_factory.mktemp("router") / "cluster")
    yield node
    assert node.process.stop() == 0


@pytest.fixture
async def router(node: Node) -> AsyncIterator[Router]:
    router = await node.router()
    yield router
    await router.close()
