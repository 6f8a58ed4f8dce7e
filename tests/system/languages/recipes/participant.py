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


if __name__ == "__main__":
    try:
        with holdfast.sync.connect() as client:
            {"once": once, "lead": lead}[sys.argv[1]](client, *sys.argv[2:])
    except holdfast.NotDue as error:
        print("skipped", str(error.running).lower())
    except holdfast.LockLost:
        print("lost")
