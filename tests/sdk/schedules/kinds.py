"""The kinds of locks and recipes that programs use."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

# Jobs import this on first use. A thread that is held up in an import would block the others outside the schedule.
import holdfast._steps.window_arguments  # noqa: F401

YEAR_S = 365 * 86400


def sibling_of(name: str) -> str:
    """Return the second name of a recipe with two names."""
    return f"{name}-b"


def _lock(client, name, **options):
    return client.lock(name, **options)


def _semaphore(client, name, **options):
    return client.semaphore(name, **options)


def _set(client, name, **options):
    return client.lock_all([name, sibling_of(name)], **options)


def _once(client, name, **options):
    return client.once(name, every=YEAR_S, timezone="UTC", retry=True, **options)


def _claim(client, name, **options):
    return client.claim_any([name, sibling_of(name)], **options)


def _election(client, name, wait, **options):
    return client.election(name, **options).campaign(wait=wait, handle_sigterm=False)


@dataclass(frozen=True)
class Kind:
    create: Callable[..., Any] = _lock
    options: dict[str, Any] = field(default_factory=dict)
    capacity: float = 1
    """The number of bodies that may run under one name."""
    has_session: bool = False
    ending: str = "release"
    """The method with which a body ends its grant early."""

    @property
    def is_plain(self) -> bool:
        return self.create is _lock

    @property
    def is_recipe(self) -> bool:
        return self.create not in (_lock, _semaphore)

    @property
    def is_reentrant(self) -> bool:
        return "reentrant" in self.options

    @property
    def has_levels(self) -> bool:
        """Whether one lock object nests. A session's reentrant lock needs another object for that."""
        return self.is_reentrant and not self.has_session

    @property
    def has_sibling(self) -> bool:
        return self.create in (_set, _claim)

    @property
    def has_one_grant(self) -> bool:
        """Whether a lock object has at most one valid grant at a time."""
        return self.capacity == 1 and self.create is not _claim


KINDS = {
    "exclusive": Kind(),
    "shared": Kind(options={"shared": True}, capacity=inf),
    "tree": Kind(options={"tree": True}),
    "lazy": Kind(options={"release": "lazy"}),
    "reentrant": Kind(options={"reentrant": True}),
    "session": Kind(has_session=True),
    "session-reentrant": Kind(options={"reentrant": True}, capacity=inf, has_session=True),
    "semaphore-1": Kind(_semaphore, {"capacity": 1}),
    "semaphore-2": Kind(_semaphore, {"capacity": 2}, capacity=2),
    "set": Kind(_set),
    "once": Kind(_once, ending="done"),
    "claim": Kind(_claim, ending="done"),
    "election": Kind(_election, ending="resign"),
}
