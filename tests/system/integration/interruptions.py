"""The source code of a program whose lock calls are interrupted by a signal handler."""

from __future__ import annotations

INTERRUPTED = """
import random, signal, time
random.seed(0)
import holdfast.sync

class Limit(Exception):
    pass

def limit(number, frame):
    raise Limit

signal.signal(signal.SIGALRM, limit)
chance = random.Random(7)
with holdfast.sync.connect() as client:
    interrupted = 0
    while interrupted < 200:
        lock = client.lock("job/" + str(interrupted), ttl=5)
        try:
            signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.0002, 0.004))
            with lock:
                WHERE
            signal.setitimer(signal.ITIMER_REAL, 0)
        except Limit:
            interrupted += 1
    signal.setitimer(signal.ITIMER_REAL, 0)
    until = time.monotonic() + 15
    while any(info.held for info in client.list("job/")) and time.monotonic() < until:
        time.sleep(0.05)
    print([info.name for info in client.list("job/") if info.held])
"""
