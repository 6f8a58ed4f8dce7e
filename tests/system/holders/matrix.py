"""Which ways run in which scenarios. Every combination runs unless ``EXEMPTIONS`` says why it cannot apply."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from .scenarios import SCENARIOS, Scenario
from .ways import WAYS, Trait, Way


class Exemption(NamedTuple):
    scenarios: tuple[str, ...]
    covers: Callable[[Way], bool]
    reason: str


EXEMPTIONS = (
    Exemption(
        (
            *("agent_paused", "agent_gone", "agent_killed", "agent_stopped", "agent_reloaded"),
            *("queue_through_agent_reload", "steal_during_agent_restart", "key_file_replaced"),
        ),
        lambda way: not way.has(Trait.AGENT),
        "The way does not use an agent.",
    ),
    Exemption(
        ("key_file_replaced",),
        lambda way: way.has(Trait.COMMAND),
        "`holdfast lock` needs a key of its own, so the agent's key file does not concern it.",
    ),
    Exemption(
        ("cut_off_with_idle_lock", "try_after_quiet_release"),
        lambda way: not way.has(Trait.AGENT_GRANTS),
        "Only a lock that the agent holds for a process stays with the agent after its release.",
    ),
    Exemption(
        ("end_session_elsewhere", "end_session_with_many_locks"),
        lambda way: not way.has(Trait.SESSION),
        "The way has no session.",
    ),
    Exemption(
        ("full_queue",),
        lambda way: way.has(Trait.RAW) or way.has(Trait.POLLS) or way.id == "steps",
        "A full queue refuses a request over HTTP, gRPC or the Redis protocol at once.",
    ),
    Exemption(
        ("full_queue",),
        lambda way: way.recipe == "lock_all",
        "The second caller waits for a lower lock of the set, which the first one holds, and so finds an empty queue.",
    ),
    Exemption(
        ("full_queue",),
        lambda way: way.recipe == "once_without_retry",
        "The second caller may get room in the window that the first one has just used up, and is then skipped.",
    ),
    Exemption(
        (
            *("queue", "queue_through_agent_reload", "full_queue", "cancel", "cancel_after_grant"),
            *("cancel_during_grant", "repeat_after_restart", "waiter_unreachable", "router_silent_during_wait"),
            "release_after_failed_acquire",
        ),
        lambda way: way.recipe == "skip_held",
        "In these, a caller waits for a holder, which `skip_held` never does.",
    ),
    Exemption(
        ("max_duration",),
        lambda way: not (way.has(Trait.SDK) or way.id.startswith("cli")),
        "Only the SDK and `holdfast lock` have this limit.",
    ),
    Exemption(
        ("loss_before_block",),
        lambda way: not way.has(Trait.SDK),
        "Only the SDK has blocks that can either enter an existing grant or acquire.",
    ),
    Exemption(
        ("close", "close_after_passing_on"),
        lambda way: not way.has(Trait.SDK),
        "The way has no client object that the program can close.",
    ),
    Exemption(
        (
            *("start_up_ends", "block_beside_worker", "try_then_wait", "close_under_worker"),
            *("session_end_under_worker", "exit_under_worker", "shutdown_under_hung_worker"),
        ),
        lambda way: way.id not in ("asyncio", "asyncio_agent", "asyncio_held_by_agent", "threads", "threads_agent"),
        "These have their own programs, with a plain lock of the SDK. `tests/sdk/schedules` covers the other kinds.",
    ),
    Exemption(
        ("close_after_passing_on",),
        lambda way: way.recipe not in ("lock", "reused", "tree"),
        "Only a plain lock or a tree lock is passed to another process with `renew=False`.",
    ),
    Exemption(
        ("release_after_failed_acquire", "late_pool_job", "end_session_with_many_locks"),
        lambda way: not way.has(Trait.SDK),
        "Only the SDK has lock objects that callers share, and sessions with a block.",
    ),
    Exemption(
        ("idle_for_two_days", "holder_paused_too_long"),
        lambda way: not way.has(Trait.SDK),
        "These compare the SDK's locks with those that the agent holds for it. `holder_frozen` covers the other ways.",
    ),
    Exemption(
        ("long_call",),
        lambda way: (
            not (way.has(Trait.AGENT_GRANTS) or way.id in ("javascript", "ruby")) or way.id.startswith("asyncio")
        ),
        "Python needs the agent while a call keeps the GIL, and an asyncio lock expires when its loop stays blocked. "
        "Options of Node and Ruby limit a step, and the other clients do not depend on their program's thread.",
    ),
    Exemption(
        ("cancel_after_grant",),
        lambda way: not way.has(Trait.SDK),
        "Only the SDK repeats its cleanup through an outage of any length. `cancel_during_grant` has no outage.",
    ),
    Exemption(
        ("holder_frozen", "holder_unreachable", "waiter_unreachable"),
        lambda way: way.has(Trait.ROUTER_RENEWS),
        "Guarantee 9 excepts raw `/v1/hold` and `Attach`, and PHP without its helper. Ruby's limit outlasts a test.",
    ),
    Exemption(
        ("router_silent_during_wait", "cancel_during_grant"),
        lambda way: way.has(Trait.RAW),
        "Guarantee 9 covers only the waits of our own clients.",
    ),
    Exemption(
        ("release_in_outage",),
        lambda way: not way.has(Trait.SDK | Trait.REQUEST_ID | Trait.CALLER_RENEWS | Trait.POLLS),
        "No client outlives the block to send the release again after an outage. The lock ends with its TTL.",
    ),
    Exemption(
        ("holder_paused",),
        lambda way: way.has(Trait.COMMAND),
        "A command does not check the lock. After a pause it runs until a signal stops it, so only its token protects.",
    ),
    Exemption(
        ("holder_paused",),
        lambda way: way.has(Trait.HANG_UP),
        "Times count from the arrival of an event, and a paused program cannot know when an event arrived.",
    ),
    Exemption(
        ("late_copy_after_restart",),
        lambda way: not way.has(Trait.REQUEST_ID),
        "The caller cannot send a request again after it has received the response.",
    ),
    Exemption(
        ("late_copy_after_restart",),
        lambda way: bool(way.recipe),
        "A recipe cannot steal a lock.",
    ),
    Exemption(
        ("repeat_after_restart",),
        lambda way: way.recipe == "claim" and not way.has(Trait.SDK),
        "Another router handles a repeated claim as a new one. The first name is offered again when its TTL ends.",
    ),
    Exemption(
        ("release_elsewhere", "cut_off_and_released"),
        lambda way: way.has(Trait.CALLER_RENEWS),
        "A release by LockID or token is the holder's own release, whichever process sends it.",
    ),
    Exemption(
        ("proxy_ends_connection", "proxy_vanishes"),
        lambda way: way.has(Trait.HANG_UP),
        "The router cannot tell a proxy that closes the connection from a holder that hangs up to release.",
    ),
    Exemption(
        ("repeat_after_restart", "steal_during_router_restart"),
        lambda way: way.has(Trait.HANG_UP),
        "A hold ends with its connection, so another router can neither repeat nor continue it.",
    ),
    Exemption(
        ("queue", "cancel", "waiter_unreachable"),
        lambda way: way.has(Trait.POLLS),
        "A Redis client has no place in the queue.",
    ),
    Exemption(
        ("repeat_after_restart",),
        lambda way: way.has(Trait.POLLS),
        "A command that a Redis client sends again is a new command. A key whose reply was lost ends with its TTL.",
    ),
    Exemption(
        ("late_save",),
        lambda way: way.has(Trait.NO_CHECKPOINTS),
        "Lock sets, the Redis protocol and the clients for PHP, Ruby and the shell have no checkpoints.",
    ),
)


def is_exempt(scenario_id: str, way: Way) -> bool:
    return any(scenario_id in exemption.scenarios and exemption.covers(way) for exemption in EXEMPTIONS)


def combinations() -> list[tuple[Scenario, Way]]:
    return [(scenario, way) for scenario in SCENARIOS for way in WAYS if not is_exempt(scenario.id, way)]
