"""``holder.py PREFIX``: holds eight locks, and prints their names and tokens for each line of input.

A lock that has been lost is left out. The program runs on the hosts, so it imports only the SDK.
"""

import json
import sys
from contextlib import ExitStack, suppress

import holdfast.sync
from holdfast.errors import LockLost

with holdfast.sync.connect() as client, suppress(LockLost), ExitStack() as stack:
    names = [f"{sys.argv[1]}/{number}" for number in range(8)]
    locks = {name: stack.enter_context(client.lock(name, ttl=10, wait=120)) for name in names}
    for _ in sys.stdin:
        print(json.dumps({name: lock.token for name, lock in locks.items() if not lock.lost.is_set()}), flush=True)
