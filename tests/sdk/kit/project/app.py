"""An application that creates its clients, locks and sessions at import time, or caches them."""

import functools
import os
import queue

import holdfast
import holdfast.sync

REAL_URL, REAL_KEY, REAL_AGENT = os.environ["REAL_URL"], os.environ["REAL_KEY"], os.environ["REAL_AGENT"]

client = holdfast.sync.connect(lazy=True)
clients = {
    "lazy": client,
    "eager": holdfast.sync.connect(),
    "settings": holdfast.sync.connect(REAL_URL, REAL_KEY),
    "agent": holdfast.sync.connect(REAL_AGENT),
    "agent or router": holdfast.sync.connect(f"{REAL_AGENT},{REAL_URL}", REAL_KEY),
}
lock = client.lock("lock")
agent_lock = clients["agent"].lock("agent lock")
session = client.session()
session_lock = session.lock("session lock")
claim = client.claim_any(["a"], wait=0)
election = client.election("election")
job = client.claim_any(prefix="jobs/", wait=0)
watched, connections = holdfast.sync.connect(lazy=True), queue.SimpleQueue()
watched.on_connection(connections.put)


@holdfast.sync.connect(lazy=True).once("invoices", every=86400, timezone="UTC")
def send_invoices():
    return "sent"


@functools.cache
def cached_client():
    return holdfast.sync.connect()


@functools.cache
def cached_client_of_the_environment():
    return holdfast.sync.connect(os.environ["HOLDFAST_URL"], os.environ["HOLDFAST_API_KEY"])


class Service:
    """Connects on first use, in whatever event loop that happens."""

    client = None

    async def start(self):
        if self.client is None:
            self.client = await holdfast.connect(REAL_URL, REAL_KEY)
            self.lock = self.client.lock("task lock")
            self.session = self.client.session()
            self.session_lock = self.session.lock("task session lock")
            self.election = self.client.election("task election")
            self.report = self.client.once("report", every=86400, timezone="UTC")(self._report)
        return self

    async def _report(self):
        return "sent"


service = Service()
connecting = holdfast.connect(lazy=True)
