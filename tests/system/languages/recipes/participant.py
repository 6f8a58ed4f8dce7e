"""The Python SDK's part in the jobs and elections of several languages."""

import sys
import time

import holdfast
import holdfast.sync


def once(client, name, every_ms, schedule, timezone, retry, ttl_ms, wait_ms):
    windows = {"schedule": schedule} if schedule else {"every": int(every_ms) / 1000}
    times = {"ttl": int(ttl_ms) / 1000, "wait": int(wait_ms) / 1000}
    with client.once(name, **windows, timezone=timezone or None, retry=retry == "true", **times) as run:
        print("running", run.token, round(run.window * 1000), flush=True)
        input()
    print("ran")


def lead(client, name, value, ttl_ms):
    with client.election(name, ttl=int(ttl_ms) / 1000).campaign(value) as leadership:
        print("leading", leadership.token, flush=True)
        while leadership.held:
            time.sleep(0.05)


def count(client, name, ttl_ms):
    while True:
        try:
            with client.election(name, ttl=int(ttl_ms) / 1000).campaign() as leadership:
                token, loaded = leadership.token, int(leadership.load_checkpoint() or 0)
                print(f"loaded {token} {loaded}", flush=True)
                for value in range(loaded + 1, loaded + 4):
                    time.sleep(0.02)
                    leadership.save_checkpoint(str(value))
                    print(f"saved {token} {value}", flush=True)
        except holdfast.HoldfastError as error:
            print(f"failed {error!r}", flush=True)


if __name__ == "__main__":
    try:
        with holdfast.sync.connect() as client:
            {"once": once, "lead": lead, "count": count}[sys.argv[1]](client, *sys.argv[2:])
    except holdfast.NotDue as error:
        print("skipped", str(error.running).lower())
    except holdfast.LockLost:
        print("lost")
