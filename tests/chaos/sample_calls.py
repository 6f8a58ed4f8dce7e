"""Builds the calls of the hand-written histories that test the judge."""

from __future__ import annotations

from math import inf

from .events import REDIS_PY, Mode, Op, Outcome, Shown
from .history import Call

NAME = "a"


def grant(
    call: str,
    token: int,
    asked: float,
    had: float,
    *,
    seen: float = 0.0,
    until: float = 0.0,
    mode: Mode = Mode.EXCLUSIVE,
    permits: int = 1,
    takes: bool = False,
    now: bool = False,
) -> Call:
    """Return an acquire that was granted at ``had``, last checked at ``seen``, and valid until at least ``until``."""
    looks = [(seen, max(until, seen + 0.001))] if seen else []
    return Call(
        call, Op.ACQUIRE, NAME, asked, had, Outcome.OK, mode=mode, permits=permits, capacity=3, token=token,
        takes=takes, now=now, looks=looks,
    )  # fmt: skip


def release(of: Call, began: float, ended: float = inf, outcome: Outcome = Outcome.OK, error: str = "") -> Call:
    of.looks.append((began, began + 0.001))
    return Call(f"r{of.id}", Op.RELEASE, NAME, began, ended, outcome, error, hold=of.id, token=of.token)


def asked(call: str, began: float, ended: float = inf, outcome: Outcome = Outcome.UNKNOWN, error: str = "") -> Call:
    """Return an acquire that was not granted, as far as its caller knows."""
    return Call(call, Op.ACQUIRE, NAME, began, ended, outcome, error, capacity=3)


def get(began: float, ended: float, *shown: Call, call: str = "get") -> Call:
    holders = tuple(Shown(one.token, one.id, one.mode, one.permits, is_key=one.way == REDIS_PY) for one in shown)
    return Call(f"{call} {began}", Op.GET, NAME, began, ended, Outcome.OK, shown=holders)
