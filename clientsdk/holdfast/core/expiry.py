"""Explains why a lease has expired. A wrong cause would be worse than none, so an unclear case gets none."""

from __future__ import annotations

from typing import Final

NOT_RENEWED: Final = "the lease could not be renewed in time"
"""The explanation without a cause. The others start with it."""
NO_ANSWER: Final = f"{NOT_RENEWED}, because the service did not answer"
THIS_PROCESS: Final = "this process"
"""The actor if the user's program renews the lease, and not an agent or a router."""
STALL_MS_MIN: Final = 250.0
"""The delay from which a late timer shows that the client was not running."""


def stalled_text(actor: str) -> str:
    """Return the explanation for a client that was not running. ``actor`` names it, such as "the agent"."""
    if actor != THIS_PROCESS:
        return f"{NOT_RENEWED}, because {actor} was paused or its event loop was blocked"
    return (
        f"{NOT_RENEWED}, because {actor} was paused, its event loop was blocked, or a call kept the GIL "
        "(with holdfast.sync, an agent can renew locks during such a call)"
    )


def refused_text(login_error: Exception | None) -> str:
    """Return the explanation for a client whose API key the service rejects, or an empty string without an error."""
    return "" if login_error is None else f"{NOT_RENEWED}, because the service refuses this client: {login_error}"


def expiry_text(actor: str, due_ms: float, until_ms: float, stall: tuple[float, float], asked_ms: float) -> str:
    """Explain why a lease that was due for renewal at ``due_ms`` has expired at ``until_ms``.

    ``stall`` is the start and the end of the latest period in which the client's timers were overdue. ``asked_ms`` is
    the time since which a renewal has had no response, or infinity.
    """
    window_ms = until_ms - due_ms
    if min(stall[1], until_ms) - max(stall[0], due_ms) > window_ms * 2 / 3:
        return stalled_text(actor)
    # A response that arrives during a stall is not read, so only the wait after the stall counts.
    return NO_ANSWER if until_ms - max(asked_ms, stall[1]) > window_ms / 2 else NOT_RENEWED
