"""The lock, session and administration operations that the HTTP and gRPC interfaces share.

    operations = Operations(...)                       # one instance per router
    grant = await operations.acquire(caller, Acquire(name="orders/7"))
    await operations.release(caller, Release(name="orders/7", token=grant.token))

Each method takes a :class:`Caller` from :meth:`Operations.caller` and a typed request from ``requests``. It returns a
typed result, or raises an error that is listed in ``error_statuses.PROBLEMS``. Both interfaces take their status codes
from that table. Cancelling a method withdraws the request.

To run the operations, the router acts as a client of its own service, with one SDK core per active tenant (see
``local_transport``). It therefore reuses the SDK's batching, tickets and exactly-once sequence numbers. Each request is
admitted here, before it joins a batch, so these batches skip the rate limit in ``sdk.requests``. They are validated and
dispatched like those of any other client.

Once the response to an acquire has been sent, the lock belongs to the caller. The router neither renews nor releases
it, and any router accepts its token. ``expires_in_ms`` counts from the moment when the caller *sent* the request, so a
delayed response can only make the caller give up the lock early, never late.
"""

from __future__ import annotations

from .callers import Caller
from .error_statuses import PROBLEMS, Problem, problem_of
from .service import Operations

__all__ = ["PROBLEMS", "Caller", "Operations", "Problem", "problem_of"]
