"""Runs the steady holders, which do all that guarantee 8 requires of a holder and never release their locks."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Self

import msgspec

from holdfast.cluster import Guardian, ServerProcess

TTL_S: Final = 10
"""The shortest TTL that the guarantee covers."""
CALL_S: Final = 2
"""The time after which a caller that renews its own lock tries the next router."""
SPACING_S: Final = 10.0
"""The time that the guarantee assumes between one fault or repair and the next."""
SYNC_S: Final = 1.5
"""The longest sync that the guarantee covers."""
SHORT_SYNC_S: Final = 0.5
"""The same for callers that abandon a request after ``CALL_S``. It applies only within one region."""
OUTAGE_S: Final = TTL_S + 1.0
"""The length of a fault that no holder can wait out."""
PATIENCE_S: Final = 120.0


class Hold(msgspec.Struct):
    """A lock from its grant until its loss or the end of the run."""

    holder: str
    began: float
    ended: float = 0.0
    least_left_s: float = TTL_S
    """The shortest remaining lease that the holder saw. It is 0 if the lock was lost."""
    uses_agent: bool = False
    abandons_calls: bool = False
    """Whether the holder closes a slow request or stream when it tries the next router."""

    @property
    def is_lost(self) -> bool:
        return self.least_left_s <= 0


def starting_at(first: int, routers: Sequence[Mapping[str, str]], interface: str) -> list[str]:
    """Return all routers' addresses for an interface, beginning with the router at index ``first``."""
    return [router[interface] for router in (*routers[first:], *routers[:first])]


def url_starting_at(first: int, routers: Sequence[Mapping[str, str]]) -> str:
    return f"holdfast://{','.join(starting_at(first, routers, 'sdk'))}?order=fixed"


class SteadyHolders:
    """The process of :mod:`.steady_worker`. When the ``with`` block begins, every holder has its lock.

    ``routers`` has each router's addresses by interface, and ``agents`` the URLs of the agents.
    """

    def __init__(
        self,
        directory: Path,
        guardian: Guardian,
        api_key: str,
        routers: Sequence[Mapping[str, str]],
        agents: Sequence[str],
    ) -> None:
        self._holds = directory / "steady-holds.json"
        arguments = ["tests.chaos.steady_worker", str(self._holds), json.dumps(routers), *agents]
        environment = ["env", f"HOLDFAST_API_KEY={api_key}"]
        self._process = ServerProcess("steady holders", arguments, directory / "steady.log", guardian, environment)

    def __enter__(self) -> Self:
        self._process.start()
        try:
            self._process.await_listening(time.monotonic() + PATIENCE_S)
        except BaseException:
            self._process.kill()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._process.kill()

    def finish(self) -> list[Hold]:
        """Stop the holders, and return all their holds."""
        self._process.signal(signal.SIGTERM)
        code = self._process.wait(time.monotonic() + PATIENCE_S)
        assert code == 0, f"the steady holders must exit with code 0, got {code}{self._process.log_tail()}"
        return msgspec.json.decode(self._holds.read_bytes(), type=list[Hold])
