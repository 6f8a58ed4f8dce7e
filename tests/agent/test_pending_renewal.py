"""Tests that a process keeps its lock if a real agent shuts down during a renewal."""

from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

import holdfast.sync
from holdfast.errors import OutcomeUnknown
from tests.support.polling import wait_until
from tests.support.proxy import Proxy

from .conftest import RunningAgent


@pytest.mark.long
@pytest.mark.parametrize("renew", [False, True])
def test_lock_survives_a_shutdown_during_its_renewal(service, tmp_path, renew):
    name = f"pending/{renew}"
    with Proxy() as proxy, holdfast.sync.connect(service.url, service.api_key) as operator:
        url = f"holdfast://127.0.0.1:{proxy.forward(urlsplit(service.url).netloc)}"
        with (
            RunningAgent(service, tmp_path / "agent.sock", HOLDFAST_URL=url) as agent,
            holdfast.sync.connect(agent.url, agent.key, timeout=30) as client,
            ThreadPoolExecutor(1) as pool,
        ):

            def stop_once_renewed():
                wait_until(lambda: operator.get(name).holders[0].remaining > 300, "the service to renew the lock")
                return agent.stop()

            with client.lock(name, ttl=300, renew=renew) as lock:
                proxy.drop_responses()
                stopped = pool.submit(stop_once_renewed)
                with pytest.raises(OutcomeUnknown):
                    lock.extend(600)
                assert stopped.result() == 0
                assert lock.held
                proxy.reset()
                agent.start()
                lock.renew()
                assert operator.check(name, lock.token)
