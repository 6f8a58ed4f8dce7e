"""The SDK in a Python without the features that Windows lacks. The tests do not run on Windows itself."""

from __future__ import annotations

import pytest

from tests.sdk.programs import AS_ON_WINDOWS, UNTIL, output_at
from tests.sdk.service import Service

pytestmark = pytest.mark.suite("test-integration")


async def test_public_modules_import_without_unix_features(service: Service) -> None:
    program = """
import holdfast, holdfast.sync, holdfast.admin, holdfast.errors, holdfast.testing
import holdfast.fencing.web, holdfast.fencing.postgresql, holdfast.fencing.redis, holdfast.fencing.s3

with holdfast.testing.SyncSimulation(), holdfast.sync.connect() as client, client.lock("a") as lock:
    print(lock.held)
"""
    assert await output_at(service.url, AS_ON_WINDOWS + program) == "True"


@pytest.mark.long
async def test_asyncio_client_holds_locks_and_recipes_without_unix_features(service: Service) -> None:
    program = """
import holdfast

async def main():
    async with holdfast.connect() as client, client.session() as session:
        async with session.lock("a") as a, client.once("b", every=60) as b, client.lock_all(["c", "d"]) as c:
            async with client.election("e").campaign() as e, client.claim_any(["f"]) as f:
                print(all(lock.held for lock in (a, b, c, e, f)))

asyncio.run(main())
"""
    assert await output_at(service.url, AS_ON_WINDOWS + program) == "True"


@pytest.mark.long
@pytest.mark.parametrize("agent", ["", "holdfast+unix:///nonexistent/agent.sock,"], ids=["router", "agent and router"])
async def test_sync_client_holds_locks_and_reports_losses_without_unix_features(service: Service, agent: str) -> None:
    program = """
import holdfast.sync

with holdfast.sync.connect() as client, holdfast.sync.connect() as other, client.session() as session:
    with session.lock("a") as a, client.once("b", every=60) as b, client.lock_all(["c", "d"]) as c:
        with client.election("e").campaign() as e, client.claim_any(["f"]) as f:
            print(all(lock.held for lock in (a, b, c, e, f)))
    lock = client.lock("g").acquire()
    other.force_release("g")
    print(lock.lost.wait(30))
until(lambda: not any(thread.name == "holdfast" for thread in threading.enumerate()))
"""
    assert (await output_at(agent + service.url, UNTIL + AS_ON_WINDOWS + program)).split() == ["True", "True"]


@pytest.mark.long
async def test_url_with_only_an_agent_is_rejected_on_systems_without_unix_sockets() -> None:
    program = """
import holdfast.sync

for connect in (holdfast.connect, holdfast.sync.connect):
    try:
        connect()
    except holdfast.InvalidArgument as error:
        print("no Unix sockets" in str(error))
"""
    output = await output_at("holdfast+unix:///nonexistent/agent.sock", AS_ON_WINDOWS + program)
    assert output.split() == ["True", "True"]
