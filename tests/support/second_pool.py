"""A local cluster whose tenant is in a second pool."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Self

from holdfast.cluster import LocalCluster, Shape

POOL = "second"
TENANT = "pooled"


class TwoPools(LocalCluster):
    """A cluster with the pools ``default`` and ``POOL``. Its API key and environment are those of ``TENANT``."""

    def __init__(self, shape: Shape, groups: int) -> None:
        super().__init__(shape=shape)
        self._group_count = groups
        self._key = ""
        self.groups: list[int] = []
        """The first groups of the second pool."""

    @property
    def api_key(self) -> str:
        return self._key or self.default_key

    @property
    def default_key(self) -> str:
        """The API key of the tenant ``default``, which is in the pool ``default``."""
        return super().api_key

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            with ThreadPoolExecutor(1) as executor:  # This thread may have an event loop.
                executor.submit(asyncio.run, self._add_pool()).result()
        except BaseException:
            self.stop()
            raise
        return self

    async def _add_pool(self) -> None:
        async with self.admin() as admin:
            await admin.create_pool(POOL, groups=self._group_count)
            assert (await admin.wait_until_settled(timeout=60)).settled
            self._key = (await admin.create_tenant(TENANT, plan="unlimited", pool=POOL)).api_key
        self.groups = [self.shape.groups + 1 + index for index in range(self._group_count)]
