"""A script that renews several Redis keys keeps those of the healthy groups while one group is down."""

from __future__ import annotations

import signal

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from holdfast.cluster import LocalCluster, Shape
from tests.support.reentrant_lock import enter, renew

OWNERS = {f"lock/{number}": "me" for number in range(30)}
HOUR_MS = 3_600_000


@pytest.mark.long
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_renewal_extends_the_keys_of_the_other_group(fault: signal.Signals) -> None:
    with (
        LocalCluster(shape=Shape(2, 2, 1)) as cluster,
        redis.from_url(cluster.resp_url, retry=Retry(NoBackoff(), 0), socket_timeout=60) as client,
    ):
        assert [client.execute_command(*enter(name, "me", HOUR_MS)) for name in OWNERS] == [None] * len(OWNERS)
        cluster.kill(2, fault)
        try:
            # The router waits for the group at first, and later knows that it is down.
            for hours in (2, 3):
                with pytest.raises(redis.ResponseError, match="of the other keys were extended"):
                    client.execute_command(*renew(OWNERS, hours * HOUR_MS))
                reads = client.pipeline(transaction=False)
                for name in OWNERS:
                    reads.pttl(name)
                ttls_ms = [reply for reply in reads.execute(raise_on_error=False) if isinstance(reply, int)]
                assert 0 < len(ttls_ms) < len(OWNERS)
                assert min(ttls_ms) > (hours - 1) * HOUR_MS
        finally:
            if fault == signal.SIGSTOP:
                cluster.kill(2, signal.SIGCONT)
