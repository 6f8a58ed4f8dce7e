"""Hold a lock over gRPC."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from datetime import timedelta
from pathlib import Path

import grpc
from google.rpc import error_details_pb2, status_pb2

from holdfast.v1 import (
    locks_pb2,
    locks_pb2_grpc,
    recipes_pb2,
    recipes_pb2_grpc,
    sessions_pb2,
    sessions_pb2_grpc,
    types_pb2,
)
from tests.system.holders.programs.lease import CA, WINDOW_S, Lease, Refused, SessionLease, TryAgain, main

RECONNECT = [(f"grpc.{which}_reconnect_backoff_ms", 200) for which in ("initial", "max")]
LOCKS = locks_pb2_grpc.LockServiceStub
SESSIONS = sessions_pb2_grpc.SessionServiceStub
RECIPES = recipes_pb2_grpc.RecipeServiceStub
METADATA = [("authorization", f"Bearer {os.environ['HOLDFAST_API_KEY']}")]


@contextlib.contextmanager
def translated_errors():
    try:
        yield
    except grpc.RpcError as error:
        trailers = dict(error.trailing_metadata() or ())
        may_pass = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
        if may_pass or "holdfast-code" not in trailers:
            raise TryAgain from error
        info = error_details_pb2.ErrorInfo()
        for detail in status_pb2.Status.FromString(trailers["grpc-status-details-bin"]).details:
            detail.Unpack(info)
        raise Refused(trailers["holdfast-code"], info.metadata["definite"] == "true") from error


@functools.cache
def stub(service, router, connect_s):
    # Despite its name, the minimum backoff is the time limit for connecting.
    settings = [*RECONNECT, ("grpc.min_reconnect_backoff_ms", connect_s * 1000), ("grpc.enable_http_proxy", 0)]
    if CA:
        return service(grpc.secure_channel(router, grpc.ssl_channel_credentials(Path(CA).read_bytes()), settings))
    return service(grpc.insecure_channel(router, settings))


def call(lease, service, name, request, wait_s=0):
    method = getattr(stub(service, lease.router, lease.call_s), name)
    pending = method.future(request, timeout=wait_s + lease.call_s, metadata=METADATA)
    try:
        with translated_errors():
            return pending.result()
    finally:
        pending.cancel()


def next_response(stream, timeout_s):
    timer = threading.Timer(timeout_s, stream.cancel)
    timer.start()
    try:
        return next(stream, None)
    finally:
        timer.cancel()


def seconds(duration):
    return duration.ToTimedelta().total_seconds()


def acquire(lease, **fields):
    options = lease.options
    wait = timedelta(seconds=options.wait)
    request = locks_pb2.AcquireRequest(
        name=options.name, wait=wait, steal=options.steal, request_id=lease.request_id, **fields
    )
    grant = call(lease, LOCKS, "Acquire", request, options.wait).grant
    return grant, types_pb2.GrantRef(lock_id=grant.lock_id)


class OverGrpc(Lease):
    def load_checkpoint(self):
        return call(self, LOCKS, "Get", locks_pb2.GetRequest(name=self.options.name)).lock.checkpoint.data.decode()

    def save_checkpoint(self, data, sequence):
        request = recipes_pb2.SaveCheckpointRequest(grant=self._grant, data=data.encode(), sequence=sequence)
        call(self, RECIPES, "SaveCheckpoint", request)


class Renewed(OverGrpc):
    """``Acquire``, ``Renew`` and ``Release``."""

    def acquire(self):
        sent_at = time.monotonic()
        grant, self._grant = acquire(self, ttl=timedelta(seconds=self.options.ttl), tree=self.options.kind == "tree")
        self.token = grant.token
        self.extend(sent_at + seconds(grant.expires_in))

    def keep(self):
        sent_at = time.monotonic()
        renewed = call(
            self, LOCKS, "Renew", locks_pb2.RenewRequest(grant=self._grant, ttl=timedelta(seconds=self.options.ttl))
        )
        self.extend(sent_at + seconds(renewed.expires_in))
        self.await_renewal(sent_at)

    def release(self):
        call(self, LOCKS, "Release", locks_pb2.ReleaseRequest(grant=self._grant))


class Recipe(Renewed):
    """``Once``, ``Claim`` or ``Campaign``."""

    def acquire(self):
        sent_at, options = time.monotonic(), self.options
        times = {"ttl": timedelta(seconds=options.ttl), "wait": timedelta(seconds=options.wait)}
        named = {"name": options.name, "request_id": self.request_id, **times}
        method, request = {
            "once": ("Once", recipes_pb2.OnceRequest(every=timedelta(seconds=WINDOW_S), retry=True, **named)),
            "claim": ("Claim", recipes_pb2.ClaimRequest(prefix=options.name.rpartition("/")[0] + "/", **times)),
            "election": ("Campaign", recipes_pb2.CampaignRequest(**named)),
        }[options.kind]
        response = call(self, RECIPES, method, request, options.wait)
        grant, self._receipt = response.grant, getattr(response, "receipt", "")
        self.token, self._grant = grant.token, types_pb2.GrantRef(lock_id=grant.lock_id)
        self.extend(sent_at + seconds(grant.expires_in))

    def finish(self):
        if self._receipt:
            call(self, RECIPES, "Done", recipes_pb2.DoneRequest(receipt=self._receipt))
        else:
            self.release()


class KeptAlive(OverGrpc, SessionLease):
    """A session that ``KeepAlive`` extends."""

    def open(self):
        sent_at, ttl = time.monotonic(), timedelta(seconds=self.options.ttl)
        created = call(
            self, SESSIONS, "Create", sessions_pb2.CreateRequest(ttl=ttl, request_id=f"session-{self.request_id}")
        )
        self.session, self._seen = created.session, created.seen
        self.extend(sent_at + seconds(created.expires_in))
        self.start_keeping()

    def acquire(self):
        grant, self._grant = acquire(self, session=self.session)
        self.note_grant(grant.token)

    def keep(self):
        sent_at = time.monotonic()
        kept = call(self, SESSIONS, "KeepAlive", sessions_pb2.KeepAliveRequest(session=self.session, seen=self._seen))
        self._note_losses(sent_at, kept)
        self._seen = kept.seen
        self.extend(sent_at + seconds(kept.expires_in))
        self.await_renewal(sent_at)

    def _note_losses(self, sent_at, response):
        lost = {lock.token: types_pb2.EndReason.Name(lock.reason).split("_", 2)[2].lower() for lock in response.lost}
        self.note_keepalive(sent_at, lost, response.more_lost, [lock.token for lock in response.held.locks])

    def release(self):
        call(self, LOCKS, "Release", locks_pb2.ReleaseRequest(grant=self._grant))

    def close(self):
        super().close()
        call(self, SESSIONS, "End", sessions_pb2.EndRequest(session=self.session))


class Attached(KeptAlive):
    """A session that an ``Attach`` stream extends. When the stream breaks or falls silent, it attaches again."""

    def keep(self):
        sent_at = []

        def numbered_messages():
            while True:
                sent_at.append(time.monotonic())
                yield sessions_pb2.AttachRequest(session=self.session, number=len(sent_at))
                if self.is_over.wait(self.renew_s):
                    return

        stream = stub(SESSIONS, self.router, self.call_s).Attach(numbered_messages(), metadata=METADATA)
        timeout_s = self.call_s
        with translated_errors():
            while not self.is_over.is_set() and (response := next_response(stream, timeout_s)):
                self._note_losses(sent_at[0], response)
                self.extend(sent_at[response.number - 1] + seconds(response.expires_in))
                timeout_s = self.silence_s()


if __name__ == "__main__":
    main(
        "HOLDFAST_GRPC",
        {"renew": Renewed, "tree": Renewed, "keepalive": KeptAlive, "attach": Attached}
        | dict.fromkeys(("once", "claim", "election"), Recipe),
    )
