"""The Locust user class, which forwards its operations to the ``_host`` process and reports their outcomes."""

from __future__ import annotations

import itertools
import logging
import random
import sys
import time
from typing import Any, ClassVar, Final

import gevent
from locust import User, events
from locust.env import Environment
from locust.exception import RescheduleTask, StopUser
from locust.user.task import LOCUST_STATE_STOPPING

from holdfast.errors import InvalidArgument

from . import _page
from ._connection import HostEnded, close_host_connection, host_connection
from ._messages import CLOSE, IS_CONNECTED, OPEN, Result
from ._operations import Operations
from ._results import CONNECTION_FAILED, Outcome, RequestFailed
from ._target import address_of

FAILURE_BACKOFF_S: Final = 0.1
JITTER: Final = 0.25
GAVE_UP: Final = "gave up 429"
"""The row of the SDK calls that ended with a 429. The SDK's retries are in the row of the outcome."""

log = logging.getLogger("holdfast.locust")
events.init.add_listener(_page.keep_keys_secret)
events.quit.add_listener(close_host_connection)


class TaskEnded(RequestFailed, RescheduleTask):  # type: ignore[misc, unused-ignore]  # Locust is optional
    """An error that has been reported. If a task does not catch it, Locust goes on to the next task."""


class HoldfastUser(Operations, User):
    """A Locust user with its own connection to Holdfast. Subclass it, and call its operations from your tasks.

    Each operation appears in Locust's statistics. One that is not carried out raises :class:`RequestFailed`, which ends
    the current task unless the task catches it. The user connects at its first operation. When it stops, its locks are
    released and its sessions end. Locust waits up to 30 s for that before it exits. Times are in seconds.

    **Retries of the SDK.** A retry after an exceeded quota is counted without a response time. The call itself is
    counted once, with a time that includes all retries. A lost connection counts as a failure only if an operation
    fails, or if the run ends before the SDK has reconnected.

    **Several HTTP URLs.** Each user starts with the first, and stays with a router while it works. After a failed
    connection, a proxy's own status of 500 or above, or no response within the wait plus 2 s, it repeats the operation
    at the next router, and counts one operation with the whole time. A router's own error is counted at once, and after
    a status of 500 or above the next operation goes to the next router. With any number of URLs, an acquire retries a
    proxy's own status of 500 or above until its wait is over.

    **TLS.** The schemes that end in ``s`` use TLS, and the check of the server's certificate cannot be turned off.
    ``HOLDFAST_LOCUST_CERT`` and ``HOLDFAST_LOCUST_CERT_KEY`` override the client certificate. For a gRPC address
    without a scheme, the first of ``--host``, ``HOLDFAST_HTTP_URL`` and ``HOLDFAST_URL`` that is set decides whether it
    uses TLS. If none is set, it uses TLS, except for a loopback address with no CA or certificate configured.

    **Keys.** Credentials in an address are removed and ignored. Locust's web page cannot change the host or the
    protocol, because a visitor could otherwise have the users send the key to another server.

    Args:
        environment: Locust's environment. Locust creates the users itself.
    """

    abstract = True

    _caller_ids: ClassVar = itertools.count(1)
    _reached_interfaces: ClassVar[set[str]] = set()
    """The interfaces to which a user of this process has connected."""
    _logged_interfaces: ClassVar[set[str]] = set()
    """The interfaces for which a failure to connect has been logged."""

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._caller_id = next(self._caller_ids)
        self._is_open = False
        self._backoff_until_s = 0.0

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._caller_id} through {self.through}>"

    def address(self) -> str:
        """Choose the address that the user connects to.

        Returns:
            Locust's host if its scheme belongs to the user's interface, or else the address in ``HOLDFAST_URL``,
            ``HOLDFAST_HTTP_URL`` or ``HOLDFAST_GRPC``.

        Raises:
            InvalidArgument: If ``through`` or the host is invalid, or there is no address.
        """
        return address_of(self.through, self.host or "")

    def api_key(self) -> str | None:
        """Choose the user's API key. Override this method to spread the users over several keys.

        Returns:
            The key, or None for the one in ``HOLDFAST_API_KEY`` or ``HOLDFAST_API_KEY_FILE``.
        """
        return None

    def backoff(self, error: RequestFailed) -> float:
        """Choose how long the user's next operation is delayed after an error.

        Args:
            error: The error of the last operation.

        Returns:
            The delay in seconds: Retry-After for a rejection, 0.1 for a failure, and none after a timeout. Up to a
            quarter is added at random.
        """
        if error.outcome is Outcome.BUSY:
            return 0.0
        return (error.retry_after_ms / 1000 or FAILURE_BACKOFF_S) * (1 + random.random() * JITTER)  # noqa: S311 - jitter

    def _request(self, verb: str, **arguments: Any) -> Any:
        """Run the operation ``verb`` in the client subprocess after any backoff, and report its outcome to Locust."""
        if isinstance(sys.exception(), gevent.GreenletExit | StopUser):
            # The task is cleaning up. An error would replace the exception that stops the user, and the run would hang.
            self._state = LOCUST_STATE_STOPPING  # type: ignore[assignment, unused-ignore]  # Locust is optional
        time.sleep(max(self._backoff_until_s - time.monotonic(), 0))
        if not self._is_open:
            self._connect()
        return self._report_and_unwrap(verb, self._send_to_host(verb, arguments))

    def _connect(self) -> None:
        """Open this user's client for its interface (``through``), and have it closed when the user's greenlet ends."""
        if not self._backoff_until_s:  # This is the first attempt.
            (self.greenlet or gevent.getcurrent()).link(lambda _: host_connection().notify(self._caller_id, CLOSE))
        try:
            target = {"through": self.through, "address": self.address(), "api_key": self.api_key()}
        except InvalidArgument as error:
            result = Result(0, 0.0, code="invalid-argument", text=str(error))
        else:
            result = self._send_to_host(OPEN, target)
        if result.code and self.through not in self._logged_interfaces:
            self._logged_interfaces.add(self.through)
            log.error("%s cannot connect: %s", type(self).__name__, result.text)
        self._report_and_unwrap(OPEN, result)
        self._is_open = True
        self._reached_interfaces.add(self.through)

    def _send_to_host(self, verb: str, arguments: dict[str, Any]) -> Result:
        """Send an operation to the subprocess that runs the clients, and wait for its result."""
        started_at = time.perf_counter()
        try:
            return host_connection().request(self._caller_id, verb, arguments)
        except gevent.GreenletExit:
            # A run that ends while its users are still waiting for a connection must not pass.
            if not self._is_reachable():
                error = RequestFailed(CONNECTION_FAILED, "the user was stopped while it had no connection")
                self._report(verb, 1000 * (time.perf_counter() - started_at), error)
            raise

    def _is_reachable(self) -> bool:
        """Return whether this user is connected or, before its first connection, any user of its interface has been."""
        if not self._is_open:
            return self.through in self._reached_interfaces
        try:
            return bool(host_connection().request(self._caller_id, IS_CONNECTED, {}).value)
        except HostEnded:
            return False

    def _report_and_unwrap(self, verb: str, result: Result) -> Any:
        for _ in range(result.throttled):
            self._report(verb, None, RequestFailed("throttled"))
        if not result.code:
            self._report(verb, result.took_ms, None)
            return result.value
        error_fields = (result.code, result.text, result.retry_after_ms)
        self._report(verb, result.took_ms, RequestFailed(*error_fields))
        error = TaskEnded(*error_fields)
        self._backoff_until_s = time.monotonic() + self.backoff(error)
        raise error

    def _report(self, verb: str, took_ms: float | None, error: RequestFailed | None) -> None:
        """Report one operation to Locust, or one retry of the SDK if ``took_ms`` is None.

        Rejections and timeouts get their own rows, and are not failures.
        """
        outcome = error.outcome if error else Outcome.DONE
        gave_up = outcome is Outcome.TOO_MUCH and self.through == "sdk" and took_ms is not None
        self.environment.events.request.fire(
            request_type=self.through.upper(),
            name=verb if outcome in (Outcome.DONE, Outcome.FAILED) else f"{verb} ({GAVE_UP if gave_up else outcome})",
            response_time=took_ms,
            response_length=0,
            exception=error if outcome is Outcome.FAILED else None,
            context={**self.context(), "verb": verb, "outcome": str(outcome), "gave_up": gave_up},
        )
