"""Builds the heartbeats of a meta group whose clocks are right."""

import time

from holdfast_common.protocol.messages import MetaHeartbeat


def heartbeat(version: int = 1, routers: int = 1) -> MetaHeartbeat:
    now_ms = int(time.time() * 1000)
    return MetaHeartbeat(version, routers, now_ms, now_ms)
