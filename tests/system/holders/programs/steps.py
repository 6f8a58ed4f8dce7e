"""Hold a lock as a pipeline does: with ``holdfast acquire``, and then by its LockID.

The renewals and the release call the SDK like the commands do, because starting a process for each would be too slow.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import time

import holdfast.sync
from holdfast.errors import HoldfastError, LockLost, NotHeld, Unauthenticated
from tests.system.holders.programs.lease import CALL_S, Lease, Refused, TryAgain, main
from tests.system.holders.ways import HOLDFAST


@contextlib.contextmanager
def translated_errors():
    try:
        yield
    except LockLost as error:
        raise Refused(error.reason.name.lower(), error.definite) from error
    except NotHeld as error:
        raise Refused("not-held", error.definite) from error
    except Unauthenticated as error:
        raise Refused("unauthenticated", error.definite) from error
    except HoldfastError as error:
        raise TryAgain from error


class Steps(Lease):
    def open(self):
        self._client = holdfast.sync.connect(lazy=True, timeout=CALL_S)

    def acquire(self):
        times = ["--ttl", str(self.options.ttl), "--wait", str(self.options.wait)]
        command = [HOLDFAST, "acquire", self.options.name, *times, "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as step:
            try:
                output = step.stdout.read()
            finally:
                step.wait()
        if step.returncode:
            raise Refused("lock-timeout" if step.returncode == 75 else f"exit-{step.returncode}", definite=True)
        grant = json.loads(output)
        self.token, self._lock_id = grant["token"], grant["lock_id"]
        self.repeat(self._renew, self.options.ttl)  # The program cannot know when the command printed its time.

    def _renew(self):
        sent_at = time.monotonic()
        with translated_errors():
            self.extend(sent_at + self._client.renew(self._lock_id, self.options.ttl))

    def keep(self):
        sent_at = time.monotonic()
        self._renew()
        self.await_renewal(sent_at)

    def load_checkpoint(self):
        return subprocess.check_output([HOLDFAST, "checkpoint", self.options.name], text=True)

    def save_checkpoint(self, data, sequence):
        environment = os.environ | {"HOLDFAST_LOCK_ID": self._lock_id}
        if code := subprocess.call([HOLDFAST, "checkpoint", "--save", data], env=environment):
            raise Refused("lock-lost" if code == 1 else f"exit-{code}", definite=True)

    def release(self):
        with translated_errors():
            self._client.release(self._lock_id)


if __name__ == "__main__":
    main("HOLDFAST_URL", {"lock": Steps})
