"""Wraps ``holdfast.sync`` in the interface of the asyncio client, so that one workload and recorder serve both.

The calls still block, so each caller needs its own thread and event loop.
"""

from __future__ import annotations

from typing import Any, Final, cast

import holdfast.sync

AWAITED: Final = frozenset(
    {"acquire", "release", "renew", "steal", "check", "get", "force_release", "end", "offer", "done"}
)


class _Awaitable:
    def __init__(self, blocking: object) -> None:
        self.blocking = blocking

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.blocking, name)
        if not callable(found):
            return found

        def call(*arguments: Any, **options: Any) -> Any:
            if options.get("session") is not None:
                options["session"] = options["session"].blocking
            result = found(*arguments, **options)
            return _Awaitable(result) if isinstance(result, holdfast.sync.Lock | holdfast.sync.Session) else result

        async def awaited(*arguments: Any, **options: Any) -> Any:
            return call(*arguments, **options)

        return awaited if name in AWAITED else call


def awaitable(client: holdfast.sync.Client) -> holdfast.Client:
    return cast(holdfast.Client, _Awaitable(client))
