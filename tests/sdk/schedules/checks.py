"""Records what a program does, and decides what is a fault."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import threading
import traceback
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf

import holdfast

from .plan import OWN_OBJECT_FORMS, Plan, Step
from .stage import Stage

ACQUIRE_FAILURES = (
    holdfast.LockTimeout,
    holdfast.AlreadyHeld,
    holdfast.Unavailable,
    asyncio.CancelledError,
    TimeoutError,
)


class BodyError(Exception):
    """The error that a body raises on purpose."""


class Interrupt(BaseException):
    """The exception of a signal handler, or of a greenlet's time limit."""


@dataclass
class Threat:
    """An event that may take grants from calls that began by ``position``, if their tokens are at most ``token``."""

    position: float = inf
    token: float = inf
    spares_work: bool = False
    """Whether the lock must stay closed to other callers until its holder has finished."""


def _caller_name() -> str:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        name = threading.current_thread().name
    else:
        name = task.get_name() if task else "event loop"
    return "unnamed" if name.startswith(("Task-", "Thread-")) else name


class Record:
    """The trace and the faults of one program.

    It has no mutex, which would order the threads. Every change that a check relies on is a single operation.
    """

    def __init__(self, plan: Plan, stage: Stage) -> None:
        self.plan, self.stage = plan, stage
        self.lines: list[str] = []
        self.faults: list[str] = []
        self.counts: Counter[str] = Counter()
        self.inside: list[Call] = []
        self.users: dict[tuple[str, int], Call] = {}
        """The call that has used each grant."""
        self.threats: list[Threat] = []
        self.kept_errors: list[BaseException] = []
        self.was_disconnected = False
        self.shutdown = ""
        """The event that has begun to close the client or to end the session."""
        self.delay_s = 0.0
        """The time that hold-ups and outages may have added to a call."""
        self.on_note = lambda: None
        self.traced_s = 0.0
        self._notes: list[str] = []

    def __str__(self) -> str:
        return "\n".join([f"seed {self.plan.seed}: {self.plan}", *self.lines])

    @property
    def position(self) -> int:
        return len(self._notes)

    def trace(self, text: str) -> None:
        self.traced_s = self.stage.now_s()
        self.lines.append(f"{self.traced_s * 1000:7.0f} ms  {_caller_name():<18} {text}")

    def note(self, text: str) -> None:
        """Trace progress, for which events and held-up threads wait."""
        self.trace(text)
        self._notes.append(text)
        self.on_note()

    def fault(self, kind: str, detail: object = "") -> None:
        self.faults.append(kind)
        self.trace(f"FAULT: {kind} {detail}")

    def unexpected(self, error: BaseException, where: str) -> None:
        self.fault(f"{type(error).__name__} in {where}", "\n" + "".join(traceback.format_exception(error)))

    def collect_garbage(self) -> None:
        """Drop the kept exceptions, and collect the young generations, which is much cheaper than all."""
        self.kept_errors.clear()
        self.counts["event collection"] += 1
        gc.collect(1)

    def end(self) -> None:
        """Drop the references to the program, so that its finalizers do not run during the next one."""
        self.kept_errors.clear()
        self.users.clear()
        self.on_note = lambda: None

    def threaten(self, *, spares_work: bool = False) -> Threat:
        self.threats.append(threat := Threat(spares_work=spares_work))
        return threat

    def on_lost(self, reason: holdfast.Reason) -> None:
        if not self.threats:
            self.fault("on_lost without a cause", reason.name)

    @contextmanager
    def watching_background(self) -> Iterator[None]:
        """Count the errors of other threads and of finalizers as faults, and also those that are only logged."""

        def on_error(failure) -> None:
            if not isinstance(failure.exc_value, Interrupt | SystemExit):
                self.unexpected(failure.exc_value, "the background")

        def on_log(entry: logging.LogRecord) -> bool:
            if entry.exc_info:
                self.unexpected(entry.exc_info[1], "the log")
            elif entry.levelno >= logging.ERROR:
                self.fault("an error was logged", entry.getMessage())
            return False

        hooks, loggers = (threading.excepthook, sys.unraisablehook), ("holdfast", "asyncio")
        threading.excepthook = sys.unraisablehook = on_error
        for name in loggers:
            logging.getLogger(name).addFilter(on_log)
        try:
            with warnings.catch_warnings():
                # An interruption can come between the creation of a coroutine and its start.
                warnings.filterwarnings("ignore", "coroutine .* was never awaited")
                yield
        finally:
            threading.excepthook, sys.unraisablehook = hooks
            for name in loggers:
                logging.getLogger(name).removeFilter(on_log)


class Call:
    """The checks of one step, from its acquire to its release."""

    def __init__(self, record: Record, step: Step, name: str, wait_s: float | None) -> None:
        self.record, self.step, self.name, self.wait_s = record, step, name, wait_s
        self.tokens: dict[str, int] = {}
        self.is_interrupted = self.was_granted = self.has_left = self.has_failed = self.has_ended = False
        self._plan, self._stage = record.plan, record.stage
        self._must_report_loss = False
        self._started_s = record.stage.now_s()
        record.note(f"begins {step}")
        record.counts[f"form {step.form}"] += 1
        self._position = record.position
        self.passed_token = 0
        """The token that a helper thread has read. A shared object gives it only to the thread that has acquired it."""
        self.is_spared = True
        """Whether a shutdown can see that the call works under its grant."""
        self.requested_by: float = inf
        """A position in the trace that is not before the request of the call's grant."""
        self.failed_from = record.position
        """A position in the trace that is not after the failure of the call's acquire."""

    def restart_wait(self) -> None:
        """Start the deadline of the call's next acquire."""
        self._started_s = self._stage.now_s()

    def may_lose(self, token: int = 0) -> bool:
        token = token or self.tokens.get(self.name, 0)
        return any(self._position <= each.position and token <= each.token for each in self.record.threats)

    def may_be_replaced(self) -> bool:
        """Return whether the service may end the grant while the call works under it."""
        token = self.tokens.get(self.name, 0)
        threats = [each for each in self.record.threats if not (each.spares_work and self.is_spared)]
        return any(self._position <= each.position and token <= each.token for each in threats)

    def expect_loss(self) -> None:
        self._must_report_loss = True

    def note_replaced(self, evidence: str) -> None:
        """Require a cause and a report for a grant that the service has ended during its body."""
        self._must_report_loss = True
        if not self.may_be_replaced():
            self.record.fault(evidence, self.tokens)

    def note_grant_gone(self, evidence: str) -> None:
        """Require a cause and a report for a grant that has ended during its body."""
        self._must_report_loss = True
        if not self.may_lose():
            self.record.fault(evidence, self.tokens)

    def enter(self, lock) -> None:
        """Check the grant on which the call relies from now on."""
        record, kind = self.record, self._plan.kind
        self._check_deadline()
        self.was_granted = True
        self.requested_by = min(self.requested_by, record.position)
        self.tokens = self._tokens_of(lock)
        record.inside.append(self)
        inside = record.inside.copy()
        record.note(f"enters with {self.tokens}")
        record.counts["bodies"] += 1
        for name, token in self.tokens.items():
            is_first = record.users.setdefault((name, token), self) is self
            if not (is_first or (kind.has_session and kind.is_reentrant)):
                record.fault("two calls have one grant", token)
            holders = sorted((call for call in inside if name in call.tokens), key=lambda call: call.tokens[name])
            if kind.capacity == 1:
                for earlier in holders[:-1]:
                    earlier.note_replaced("overlap")
            elif sum(not call.may_be_replaced() for call in holders) > kind.capacity:
                record.fault("overlap")

    def check_grant(self, lock) -> None:
        """Check that the object still describes this call's grant."""
        if (tokens := self._tokens_of(lock)) and self.tokens and tokens != self.tokens:
            self.record.fault("the grant has changed", f"from {self.tokens} to {tokens}")
        if self._plan.listens and lock.lost.is_set():
            self.note_grant_gone("lost is set in a body")
        if not lock.held:
            self.note_grant_gone("held is false in a body")

    def check_helper(self, lock, *, has_context: bool = True) -> None:
        """Check that a helper of this call gets the call's own token or none.

        While the call holds the lock, it must get the token if it has the context, or if the object has no other grant.
        """
        self.record.counts["helpers after their block" if self.has_left else "helpers in their block"] += 1
        is_set = self._plan.kind_name == "set"
        readers = [lambda: lock.tokens[self.name] if is_set else lock.token]
        must_get_token = has_context or self.step.form in (*OWN_OBJECT_FORMS, "hand_over")
        if has_context and self.step.form in ("decorator", "name_function") and not is_set:
            readers.append(holdfast.current_token)
        for read in readers if self.tokens else ():
            try:
                if (token := read()) not in self.tokens.values():
                    self.record.fault("a helper has another grant's token", token)
            except (holdfast.LockLost, holdfast.NotHeld):
                if must_get_token and not (self.has_left or self.may_lose()):
                    self.record.fault("a healthy holder's helper has no token")

    def leave(self) -> None:
        self.record.inside.remove(self)
        self.has_left = True
        self.record.note("leaves")

    def _tokens_of(self, lock) -> dict[str, int]:
        if self.passed_token:
            return {self.name: self.passed_token}
        try:
            return dict(lock.tokens) if self._plan.kind_name == "set" else {lock.name: lock.token}
        except holdfast.LockLost:
            self.note_grant_gone("a grant was lost without a cause")
            return {}

    @contextmanager
    def checked(self, *, is_last_part: bool = True) -> Iterator[None]:
        """Check how the call ends, or the part of it that runs in this thread or task."""
        record = self.record
        try:
            yield
        except (SystemExit, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # noqa: BLE001 - it is checked
            record.note(f"ends with {type(error).__name__}")
            record.counts[f"error {type(error).__name__}"] += 1
            if not self._is_documented(error):
                record.unexpected(error, "a call")
            if "keeps-error" in self.step.habits:
                record.kept_errors.append(error)
            self.has_failed = not self.was_granted and isinstance(error, ACQUIRE_FAILURES)
        else:
            record.note("ends")
            may_miss_loss = self._plan.kind_name == "lazy" or record.was_disconnected or self.step.form == "drop"
            if is_last_part and self._must_report_loss and not may_miss_loss:
                record.fault("a loss was not reported", self.tokens)
        self.has_ended |= is_last_part
        self._check_deadline()
        if "collects" in self.step.habits:
            record.collect_garbage()

    def _check_deadline(self) -> None:
        if self.wait_s is not None and not self.was_granted:
            late_s = self._stage.now_s() - self._started_s - self.wait_s - self.record.delay_s
            if late_s > self._stage.lateness_s:
                self.record.fault("an acquire ended late", f"by {late_s:.3f} s")

    def _is_documented(self, error: BaseException) -> bool:
        kind, is_timed = self._plan.kind, self.wait_s is not None and not self.was_granted
        match error:
            case holdfast.NotDue():
                return self._plan.kind_name == "once" and not self.was_granted
            case holdfast.LockTimeout():
                return is_timed
            case holdfast.LockLost():
                return self.may_lose(error.token if error.name == self.name else 0)
            case holdfast.ClientClosed():
                return self.record.shutdown == "close"
            case holdfast.SessionLost():
                return kind.has_session and self.may_lose()
            case holdfast.AlreadyHeld():
                # A session cannot wait twice for a name, even if it could hold it twice.
                may_wait = bool(self._plan.events)
                return kind.has_session and not self.was_granted and (may_wait or not kind.is_reentrant)
            case holdfast.Unavailable() | holdfast.OutcomeUnknown():
                # A real node on a busy machine may not respond within a short wait.
                return self.record.was_disconnected or (is_timed and not self._stage.is_simulated)
            case Interrupt() | asyncio.CancelledError() | TimeoutError():
                return self.is_interrupted
        return isinstance(error, BodyError)
