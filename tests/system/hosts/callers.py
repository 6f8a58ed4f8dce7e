"""``python -m tests.system.hosts.callers HOST``: like ``holder.py``, but over HTTP, gRPC and the Redis protocol.

Each caller begins at the router of HOST, and renews and changes routers as guarantee 8 requires.
"""

import json
import sys
import threading
import time
from argparse import Namespace

from tests.system.holders.programs import over_grpc, over_http, over_redis
from tests.system.holders.programs.report import STEP_S

from .machines import HOSTS

TTL_S, CALL_S = 10, 2
KINDS = {
    8421: (over_http.Renewed, over_http.Session, over_http.Resumable),
    8422: (over_grpc.Renewed, over_grpc.KeptAlive, over_grpc.Attached),
    8423: (over_redis.RedisLock, over_redis.ReentrantLock),
}


def watch(lease):
    """Record an expiry, which a late renewal would otherwise hide."""
    while not lease.loss and time.monotonic() < lease.deadline:
        time.sleep(STEP_S)
    lease.loss = lease.loss or "expired"
    lease.is_over.set()
    print(lease.options.name, "is lost:", lease.loss, file=sys.stderr)


def main(first):
    hosts, leases = sorted(HOSTS, key=lambda host: (host - first) % len(HOSTS)), []
    for port, kinds in KINDS.items():
        for kind in kinds:
            name = f"{port}/{kind.__name__}/{first}"
            options = Namespace(name=name, ttl=TTL_S, wait=20, kind="lock", steal=False)
            leases.append(lease := kind(options, [f"host-{host}.example:{port}" for host in hosts], TTL_S / 3, CALL_S))
            lease.start()
            threading.Thread(target=watch, args=(lease,), daemon=True).start()
    for _ in sys.stdin:
        print(json.dumps({lease.options.name: lease.token for lease in leases if not lease.loss}), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]))
