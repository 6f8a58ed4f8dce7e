"""Hold a lock over HTTP."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import ssl
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from tests.system.holders.programs.lease import CA, WINDOW_S, Lease, Refused, SessionLease, TryAgain, main

DELIVERY_S = 1.0
"""How long an event may be under way. A hold that hanging up releases is safe only if there is such a bound."""


def connect(lease, wait_s):
    if CA:
        context = ssl.create_default_context(cafile=CA)
        return HTTPSConnection(lease.router, timeout=wait_s + lease.call_s, context=context)
    return HTTPConnection(lease.router, timeout=wait_s + lease.call_s)


@contextlib.contextmanager
def network_errors():
    try:
        yield
    except (OSError, HTTPException) as error:
        raise TryAgain from error


def send(connection, path, body, request_id="", method="POST"):
    headers = {"Authorization": f"Bearer {os.environ['HOLDFAST_API_KEY']}", "Content-Type": "application/json"}
    if request_id:
        headers["Idempotency-Key"] = request_id
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    if response.status in (429, 503, 504):
        raise TryAgain(response.read())
    if response.status >= 400:
        problem = json.load(response)
        raise Refused(problem["code"], problem["definite"])
    return response


def call(lease, path, body, request_id="", *, wait_s=0, method="POST"):
    with network_errors(), contextlib.closing(connect(lease, wait_s)) as connection:
        return json.load(send(connection, path, body, request_id, method))


def acquire_request(options, **fields):
    return {"name": options.name, "wait_ms": options.wait * 1000, "steal": options.steal, **fields}


def request_of(options):
    """Return the path and the body of the request that acquires the lock."""
    times = {"ttl_ms": options.ttl * 1000, "wait_ms": options.wait * 1000}
    match options.kind.removesuffix("_resumable"):
        case "once":
            return "/v1/once", {"name": options.name, "every_ms": round(WINDOW_S * 1000), "retry": True, **times}
        case "claim":
            return "/v1/claim", {"prefix": options.name.rpartition("/")[0] + "/", **times}
        case "election":
            return "/v1/campaign", {"name": options.name, **times}
        case kind:
            return "/v1/acquire", acquire_request(options, tree=kind == "tree", **times)


class OverHttp(Lease):
    def load_checkpoint(self):
        saved = call(self, "/v1/get", {"name": self.options.name})["checkpoint"]
        return saved["data"] if saved else ""

    def save_checkpoint(self, data, sequence):
        grant = {"name": self.options.name, "token": self.token}
        call(self, "/v1/checkpoint", {**grant, "data": data, "sequence": sequence})


class Granted(OverHttp):
    """A lock whose grant is an ordinary response."""

    def take(self, **fields):
        sent_at, (path, request) = time.monotonic(), request_of(self.options)
        grant = call(self, path, request | fields, self.request_id, wait_s=self.options.wait)
        self.token, self._receipt = grant["token"], grant.get("receipt")
        self.extend(sent_at + grant["expires_in_ms"] / 1000)
        return grant

    def finish(self):
        if self._receipt:
            call(self, "/v1/done", {"receipt": self._receipt}, f"done-{self.request_id}")
        else:
            self.release()


class Renewed(Granted):
    """``/v1/acquire`` or a recipe, with ``/v1/renew`` and ``/v1/release``."""

    def acquire(self):
        self._lock_id = self.take()["lock_id"]

    def keep(self):
        sent_at = time.monotonic()
        renewed = call(self, "/v1/renew", {"lock_id": self._lock_id, "ttl_ms": self.options.ttl * 1000})
        self.extend(sent_at + renewed["expires_in_ms"] / 1000)
        self.await_renewal(sent_at)

    def release(self):
        call(self, "/v1/release", {"lock_id": self._lock_id})


class Session(OverHttp, SessionLease):
    def open(self):
        sent_at = time.monotonic()
        created = call(self, "/v1/sessions", {"ttl_ms": self.options.ttl * 1000}, f"session-{self.request_id}")
        self.session, self._seen = created["session"], created["seen"]
        self.extend(sent_at + created["expires_in_ms"] / 1000)
        self.start_keeping()

    def acquire(self):
        request = acquire_request(self.options, session=self.session)
        grant = call(self, "/v1/acquire", request, self.request_id, wait_s=self.options.wait)
        self._lock_id = grant["lock_id"]
        self.note_grant(grant["token"])

    def keep(self):
        sent_at = time.monotonic()
        kept = call(self, f"/v1/sessions/{self.session}/keepalive", {"seen": self._seen})
        lost = {lock["token"]: lock["reason"] for lock in kept.get("lost", ())}
        self.note_keepalive(sent_at, lost, kept.get("more_lost"), [lock["token"] for lock in kept.get("locks") or ()])
        self._seen = kept["seen"]
        self.extend(sent_at + kept["expires_in_ms"] / 1000)
        self.await_renewal(sent_at)

    def release(self):
        call(self, "/v1/release", {"lock_id": self._lock_id})

    def close(self):
        super().close()
        call(self, f"/v1/sessions/{self.session}", None, method="DELETE")


class Stream:
    """The server-sent events in the response to one request."""

    def __init__(self, lease, path, body, request_id="", *, wait_s=0):
        self.sent_at = time.monotonic()
        self._connection = connect(lease, wait_s)
        with network_errors(), contextlib.ExitStack() as unless_open:
            unless_open.callback(self._connection.close)
            self._connection.connect()
            self._socket = self._connection.sock
            self._response = send(self._connection, path, body, request_id)
            unless_open.pop_all()

    def next_event(self, timeout_s):
        event = ""
        with network_errors():
            self._socket.settimeout(timeout_s)
            for line in self._response:
                field, _, value = line.decode().strip().partition(": ")
                if field == "event":
                    event = value
                elif field == "data":
                    return event, json.loads(value)
        raise TryAgain("the stream has ended")

    def hang_up(self):
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


def check_kept(event, data):
    if event != "kept":
        raise Refused(data.get("reason") or data["code"], definite=False)


class HangUp(OverHttp):
    """``/v1/hold`` in the mode in which hanging up releases the lock. Times count from the arrival of an event."""

    def acquire(self):
        request = acquire_request(self.options, ttl_ms=self.options.ttl * 1000)
        self._stream = Stream(self, "/v1/hold", request, wait_s=self.options.wait)
        _, grant = self._stream.next_event(self.call_s)
        self.token = grant["token"]
        self.extend(time.monotonic() - DELIVERY_S + min(grant["expires_in_ms"] / 1000, self.options.ttl))

    def keep(self):
        try:
            event, data = self._stream.next_event(self.options.ttl)
        except TryAgain:
            raise Refused("disconnected", definite=False) from None
        check_kept(event, data)
        self.extend(time.monotonic() - DELIVERY_S + data["expires_in_ms"] / 1000)

    def release(self):
        self._stream.hang_up()


class Resumable(OverHttp):
    """``/v1/hold`` in the mode in which the hold outlasts its connection. Times count from the stream's request."""

    def acquire(self):
        request = acquire_request(self.options, ttl_ms=self.options.ttl * 1000, resumable=True)
        self._stream = Stream(self, "/v1/hold", request, self.request_id, wait_s=self.options.wait)
        _, grant = self._stream.next_event(self.call_s)
        self.token, self._proof = grant["token"], {"lock_id": grant["lock_id"], "secret": grant["secret"]}
        self.extend(self._stream.sent_at + grant["expires_in_ms"] / 1000)

    def keep(self):
        stream, self._stream = self._stream, None
        stream = stream or Stream(self, "/v1/hold/resume", {**self._proof, "ttl_ms": self.options.ttl * 1000})
        try:
            while not self.is_over.is_set():
                event, data = stream.next_event(self.silence_s())
                if data.get("reason") == "left":
                    raise TryAgain("the router has left the hold")
                check_kept(event, data)
                self.extend(stream.sent_at + data["expires_in_ms"] / 1000)
        finally:
            stream.hang_up()

    def release(self):
        call(self, "/v1/release", self._proof)


class ResumedRecipe(Granted, Resumable):
    """A recipe's grant that ``/v1/hold/resume`` renews."""

    def acquire(self):
        grant = self.take(resumable=True)
        self._stream, self._proof = None, {"lock_id": grant["lock_id"], "secret": grant["secret"]}


if __name__ == "__main__":
    main(
        "HOLDFAST_HTTP_URL",
        {"session": Session, "hang_up": HangUp, "resumable": Resumable}
        | dict.fromkeys(("renew", "once", "claim", "election", "tree"), Renewed)
        | dict.fromkeys(("once_resumable", "claim_resumable", "election_resumable"), ResumedRecipe),
    )
