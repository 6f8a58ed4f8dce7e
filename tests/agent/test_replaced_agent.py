"""A process that has turned to a new agent no longer uses one that still runs."""

import asyncio

from holdfast.core.agent.pool import AgentPool, ConnectionLost
from holdfast_common.protocol.agent import AgentMsg
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Msg, Welcome


class Connection:
    has_sent, used_ms, calm = True, 0.0, None

    def __init__(self, instance, is_running):
        self.instance, self.is_running = instance, is_running

    async def exchange(self, kind, body, until_ms, limit_ms=0.0):
        if kind == AgentMsg.ACQUIRE:
            await self.is_running.wait()
        return encode(Welcome(1, "", 1, identity=self.instance)) if kind == Msg.HELLO else self.instance.encode()

    def close(self):
        pass


class Dialer:
    path, has_routers = "agent.sock", False

    def __init__(self):
        self.instance, self.is_running = "first", asyncio.Event()

    async def dial(self, limit_ms, on_lost):
        return Connection(self.instance, self.is_running)

    async def exclusively(self, step, limit_ms):
        return await step()


async def test_response_of_a_replaced_agent_is_discarded_with_its_connection():
    async def reclaim(connection, instance, until_ms):
        reclaimed_from.append(instance)

    dialer, reclaimed_from = Dialer(), []
    pool = AgentPool(dialer, lambda: 0.0, b"", print, reclaim)
    acquire = asyncio.create_task(pool.request(AgentMsg.ACQUIRE, b"", 0.0, 1000.0, None, None))
    await asyncio.sleep(0)
    dialer.instance = "second"
    assert await pool.request(AgentMsg.GET, b"", 0.0, 1000.0, None, None) == b"second"
    assert reclaimed_from == ["first"]

    dialer.is_running.set()
    assert isinstance(await acquire, ConnectionLost)
    assert await pool.request(AgentMsg.GET, b"", 0.0, 1000.0, None, None) == b"second"
