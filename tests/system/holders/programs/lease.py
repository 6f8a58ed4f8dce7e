"""Shared code of the programs that use no lock object. Those for HTTP and gRPC follow ``docs/reference/http.md`` and
``docs/reference/grpc.md``.

SIGUSR1 after the end of the work sends a late copy of the acquire request.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
import time
import uuid

from tests.system.holders.programs.report import CLEAN_UP_S, SAVES, STEP_S, await_end_of_input, parser, report

CALL_S = 5
PAUSE_S = 0.1
RENEW_S = 0.7
PATIENCE_S = 15
WINDOW_S = 0.2
"""The window of ``once``. It is shorter than any run, so that every caller is due."""
CA = os.environ.get("HOLDFAST_CA")
"""The CA file of routers that use TLS."""


class TryAgain(Exception):
    """There was no response, or one that asks the client to send the request again."""


class Refused(Exception):
    def __init__(self, code, definite):
        super().__init__(code)
        self.code = code
        self.definite = definite


class Lease:
    """One lock and its deadline. Subclasses send the requests.

    The lease is renewed every ``renew_s``. After an error, or ``call_s`` without a response, it moves to the next of
    ``routers``, which are HOST:PORT addresses.
    """

    def __init__(self, options, routers, renew_s=RENEW_S, call_s=CALL_S):
        self.options = options
        self._routers = itertools.cycle(routers)
        self.router = next(self._routers)
        self.renew_s = renew_s
        self.call_s = call_s
        self.request_id = uuid.uuid4().hex
        self.token = 0
        self.deadline = 0.0
        self.loss = ""
        self.is_over = threading.Event()

    def open(self):
        """Prepare the acquire."""

    def acquire(self):
        """Send the acquire request once, and set ``token``."""
        raise NotImplementedError

    def keep(self):
        """Extend ``deadline`` once, or set ``loss``."""
        raise NotImplementedError

    def release(self):
        raise NotImplementedError

    def load_checkpoint(self):
        raise NotImplementedError

    def save_checkpoint(self, data, sequence):
        raise NotImplementedError

    def finish(self):
        """Release the lock after the work has succeeded."""
        self.release()

    def close(self):
        self.is_over.set()

    def extend(self, deadline):
        self.deadline = max(self.deadline, deadline)

    def await_renewal(self, sent_at):
        self.is_over.wait(sent_at + self.renew_s - time.monotonic())

    def silence_s(self):
        """Return the time without an event after which a stream counts as dead."""
        return max((self.deadline - time.monotonic()) / 2, RENEW_S)

    def repeat(self, call, seconds):
        deadline = time.monotonic() + seconds
        while True:
            try:
                return call()
            except TryAgain:
                if time.monotonic() > deadline:
                    raise
            self._change_router()

    def _change_router(self):
        self.router = next(self._routers)
        time.sleep(PAUSE_S)

    def start(self):
        """Acquire the lock, and renew it in the background."""
        self.repeat(self.open, PATIENCE_S)
        self.repeat(self.acquire, self.options.wait + PATIENCE_S)
        if not isinstance(self, SessionLease):
            self.start_keeping()

    def start_keeping(self):
        threading.Thread(target=self._keep_until_over, daemon=True).start()

    def _keep_until_over(self):
        while not self.is_over.is_set():
            try:
                self.keep()
            except TryAgain:
                self._change_router()
            except Refused as error:
                if error.code not in ("unauthenticated", "forbidden"):  # these leave the last deadline valid
                    self.loss = error.code
                return


class SessionLease(Lease):
    """A lock whose deadline is that of its session."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.session = ""
        self._lost = {}
        self._granted_at = 0.0

    def note_grant(self, token):
        self._granted_at = time.monotonic()
        self.token = token
        self.loss = self.loss or self._lost.get(token, "")

    def note_keepalive(self, sent_at, lost, more_lost, held):
        """Apply the losses in a response. ``lost`` maps tokens to reasons, and ``held`` is a list of tokens."""
        self._lost.update(lost)
        if self.token in self._lost:
            self.loss = self._lost[self.token]
        elif more_lost and self.token and self._granted_at < sent_at and self.token not in held:
            self.loss = "unlisted"


def work(lease):
    """Work under the lock, and return whether it was held to the end."""
    while not lease.options.finish.exists():
        now, deadline = time.monotonic(), lease.deadline
        if lease.loss or now >= deadline:
            reason = lease.loss or "expired"
            report("lost", "response", "" if reason == "lock-lost" else reason)  # A refused renewal has no reason.
            return False
        report("relies", deadline, at=now)
        time.sleep(STEP_S)
    return True


def save_late(lease):
    try:
        lease.repeat(lambda: lease.save_checkpoint("late", 2), PATIENCE_S)
    except Refused as error:
        return "refused" if error.code == "lock-lost" else error.code
    return "ok"


def hold(lease):
    try:
        lease.start()
    except KeyboardInterrupt:
        return "cancelled"
    except Refused as error:
        return "timeout" if error.code in ("lock-timeout", "not-due") and error.definite else f"error {error.code}"
    report("granted", lease.token)
    if SAVES:
        loaded = lease.repeat(lease.load_checkpoint, PATIENCE_S)
        lease.repeat(lambda: lease.save_checkpoint(str(lease.token), 1), PATIENCE_S)
        report("saved", loaded)
    was_kept = work(lease)
    if SAVES and not was_kept:
        report("saved_late", save_late(lease))
    time.sleep(CLEAN_UP_S)
    report("stopped")
    try:
        lease.repeat(lease.finish if was_kept else lease.release, PATIENCE_S)
    except (TryAgain, Refused) as error:
        if was_kept:
            return f"error {error!r}"
    return "ok" if was_kept else "lost"


def send_late_copy(lease):
    try:
        lease.repeat(lease.acquire, PATIENCE_S)
    except Refused as error:
        report("repeated", error.code)
    else:
        report("repeated", "granted", lease.token)


def main(variable, kinds):
    """Run the program with the router that the environment variable ``variable`` names."""
    arguments = parser()
    arguments.add_argument("--kind", required=True, choices=kinds)
    arguments.add_argument("--steal", action="store_true")
    options = arguments.parse_args()
    lease = kinds[options.kind](options, [os.environ[variable].rpartition("//")[2]])
    outcome = hold(lease)
    if not isinstance(lease, SessionLease):
        lease.is_over.set()
    signal.signal(signal.SIGUSR1, lambda *_: send_late_copy(lease))
    report("ended", outcome)
    await_end_of_input()
    with contextlib.suppress(TryAgain, Refused):
        lease.close()
