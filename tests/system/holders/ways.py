"""Every way to hold a lock."""

from __future__ import annotations

import enum
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

ROOT = Path(__file__).parents[3]
PROGRAMS = Path(__file__).with_name("programs")
CLIENTS = ROOT / "clientsdk" / "languages"
HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


class Trait(enum.Flag):
    NONE = 0
    SDK = enum.auto()
    """The holder is a Python program that uses the SDK."""
    AGENT = enum.auto()
    """The holder connects to the agent."""
    AGENT_GRANTS = enum.auto()
    """The agent holds the lock on the holder's behalf. Without this trait, requests only pass through the agent."""
    SESSION = enum.auto()
    CALLER_RENEWS = enum.auto()
    """The caller keeps the lock by a LockID or a session over HTTP or gRPC."""
    REQUEST_ID = enum.auto()
    """The caller chooses the request id, and so can send a request again at any time."""
    HANG_UP = enum.auto()
    """Closing the holder's connection releases the lock."""
    COMMAND = enum.auto()
    """The holder runs a command under the lock, and reports the outcome by its exit code."""
    ONLY_LISTENS = enum.auto()
    """The holder does not poll ``held``, so the deadline that it reported may have been extended since."""
    NOTICES_LATE = enum.auto()
    """The holder learns of a steal only when two thirds of its TTL have passed."""
    POLLS = enum.auto()
    """The caller tries again and again instead of waiting in the queue."""
    RAW = enum.auto()
    """The holder uses HTTP, gRPC or the Redis protocol without any of our clients."""
    ROUTER_RENEWS = enum.auto()
    """The router renews the lock while a stream is open, without a message from the holder: in Ruby for ten minutes."""
    NO_CHECKPOINTS = enum.auto()
    """The holder has no call that saves a checkpoint."""


@dataclass(frozen=True)
class Arguments:
    name: str
    ttl_s: int
    wait_s: int
    finish: Path
    built: Path
    """The folder of the compiled programs."""

    def words(self) -> list[str]:
        return [self.name, str(self.ttl_s), str(self.wait_s), str(self.finish)]


@dataclass(frozen=True)
class Way:
    id: str
    row: str
    """The name under which ``test_matrix`` counts scenarios. Variants share a row."""
    command: Callable[[Arguments], list[str]]
    signals: tuple[str, ...]
    """Everything that must report a loss to the program."""
    traits: Trait = Trait.NONE
    recipe: str = ""
    needs: tuple[str, ...] = ()
    """The optional programs that the holder needs."""
    build: Callable[[Path], None] | None = None
    is_fast: bool = False
    """Whether ``make test-integration`` includes this way to hold a lock."""

    def has(self, traits: Trait) -> bool:
        return bool(self.traits & traits)


def _python(module: str, *options: str) -> Callable[[Arguments], list[str]]:
    return lambda given: [sys.executable, "-m", f"tests.system.holders.programs.{module}", *given.words(), *options]


def _job(given: Arguments) -> list[str]:
    return [sys.executable, "-I", "-S", str(PROGRAMS / "job.py"), str(given.finish)]


def _sdk(way_id: str, row: str, kind: str, style: str, traits: Trait = Trait.NONE, *, is_fast: bool = False) -> Way:
    signals = ("held", "lost", "on_lost", *(["cancellation"] if style.startswith("asyncio") else []))
    traits |= Trait.SDK | (Trait.ONLY_LISTENS if style == "listens" else Trait.NONE)
    command = _python("sdk", "--kind", kind, "--style", style)
    return Way(way_id, row, command, signals, traits, recipe=kind, is_fast=is_fast)


def _recipe(kind: str, row: str, traits: Trait = Trait.NONE) -> list[Way]:
    return [
        _sdk(f"{kind}_asyncio", row, kind, "asyncio", traits, is_fast=True),
        _sdk(f"{kind}_threads", row, kind, "both", traits),
        _sdk(f"{kind}_agent", row, kind, "both", traits | Trait.AGENT),
    ]


def _cli(way_id: str, *options: str, traits: Trait = Trait.NONE, recipe: str = "", is_fast: bool = False) -> Way:
    def command(given: Arguments) -> list[str]:
        times = ["--ttl", str(given.ttl_s), "--wait", str(given.wait_s)]
        return [HOLDFAST, "lock", given.name, *times, *options, "--", *_job(given)]

    return Way(way_id, "`holdfast lock`", command, ("sigterm",), traits | Trait.COMMAND, recipe, is_fast=is_fast)


def _over(protocol: str, kind: str, row: str, traits: Trait, *, is_fast: bool = True) -> Way:
    command = _python(f"over_{protocol}", "--kind", kind)
    return Way(f"{protocol}_{kind}", row, command, ("response",), traits | Trait.RAW, is_fast=is_fast)


def _recipe_over(recipe: str, row: str, *, is_resumable: bool = True) -> list[Way]:
    """Return the ways to use a recipe without the SDK."""
    repeats = Trait.NONE if recipe == "claim" else Trait.REQUEST_ID
    variants = [("http", recipe, Trait.CALLER_RENEWS), ("grpc", recipe, Trait.CALLER_RENEWS)]
    if is_resumable:
        variants.append(("http", f"{recipe}_resumable", Trait.ROUTER_RENEWS))
    return [
        replace(_over(protocol, kind, f"HTTP and gRPC: {row}", traits | repeats, is_fast=False), recipe=recipe)
        for protocol, kind, traits in variants
    ]


def _script(program: str, file: str, *options: str) -> Callable[[Arguments], list[str]]:
    return lambda given: [program, str(PROGRAMS / file), *given.words(), *options]


def _javascript(way_id: str, row: str, *options: str, traits: Trait = Trait.NONE) -> Way:
    return Way(way_id, row, _script("node", "program.mjs", *options), ("check", "signal"), traits, needs=("node",))


def _php(way_id: str, row: str, *options: str, traits: Trait = Trait.NONE) -> Way:
    traits |= Trait.NO_CHECKPOINTS
    return Way(way_id, row, _script("php", "program.php", *options), ("check",), traits, needs=("php",))


def _ruby(way_id: str, row: str, *options: str, traits: Trait = Trait.NONE) -> Way:
    traits |= Trait.NO_CHECKPOINTS
    return Way(way_id, row, _script("ruby", "program.rb", *options), ("exception",), traits, needs=("ruby",))


def _go(way_id: str, row: str, recipe: str = "") -> Way:
    def command(given: Arguments) -> list[str]:
        return [str(given.built / "program"), *given.words(), recipe]

    return Way(way_id, row, command, ("context",), recipe=recipe, needs=("go",), build=_build_go)


def _build_go(folder: Path) -> None:
    shutil.copytree(CLIENTS / "go", folder / "holdfast", ignore=shutil.ignore_patterns("go.mod"), dirs_exist_ok=True)
    shutil.copy(PROGRAMS / "program.go", folder)
    (folder / "go.mod").write_text("module example\n\ngo 1.19\n")
    subprocess.run(["go", "build", "-o", "program", "."], cwd=folder, check=True)


def _java(way_id: str, row: str, recipe: str = "") -> Way:
    def command(given: Arguments) -> list[str]:
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", str(given.built)]
        return [*java, "Program", *given.words(), recipe or "lock"]

    return Way(way_id, row, command, ("held", "lost"), recipe=recipe, needs=("javac", "java"), build=_build_java)


def _build_java(folder: Path) -> None:
    if (folder / "Program.class").exists():  # Another way has built it, and may be running it.
        return
    sources = [*(CLIENTS / "java").glob("*.java"), PROGRAMS / "Program.java"]
    subprocess.run(["javac", "-XDignore.symbol.file", "-d", folder, *sources], check=True)


def _shell(given: Arguments) -> list[str]:
    return ["sh", str(PROGRAMS / "program.sh"), given.name, str(given.ttl_s), str(given.wait_s), *_job(given)]


_GRANTED = Trait.AGENT | Trait.AGENT_GRANTS
_RENEWED = Trait.CALLER_RENEWS | Trait.REQUEST_ID
_SESSION = _RENEWED | Trait.SESSION
_REDIS = Trait.RAW | Trait.POLLS | Trait.NO_CHECKPOINTS

WAYS = (
    _sdk("asyncio", "asyncio", "lock", "asyncio", is_fast=True),
    _sdk("asyncio_agent", "asyncio through the agent", "lock", "asyncio", Trait.AGENT, is_fast=True),
    _sdk(
        "asyncio_held_by_agent", "asyncio, held by the agent", "reused", "asyncio_held_by_agent", _GRANTED, is_fast=True
    ),
    _sdk("threads", "threads", "lock", "polls", is_fast=True),
    _sdk("threads_listening", "threads", "lock", "listens", is_fast=True),
    _sdk("asyncio_lazy", "asyncio", "lazy", "asyncio"),
    _sdk("asyncio_reentrant", "asyncio", "reentrant", "asyncio"),
    _sdk("threads_reentrant", "threads", "reentrant", "both"),
    _sdk("threads_lazy", "threads", "lazy", "both"),
    _sdk("threads_agent", "threads through the agent", "lock", "polls", _GRANTED | Trait.NOTICES_LATE),
    _sdk("threads_agent_listening", "threads through the agent", "lock", "listens", _GRANTED, is_fast=True),
    _sdk("threads_agent_reused", "threads through the agent", "reused", "both", _GRANTED, is_fast=True),
    *_recipe("session", "session of the SDK", Trait.SESSION),
    *_recipe("once", "`once`"),
    _sdk("once_without_retry", "`once`", "once_without_retry", "both"),
    *_recipe("claim", "`claim_any`"),
    _sdk("claim_by_name", "`claim_any`", "claim_by_name", "asyncio"),
    *_recipe("lock_all", "`lock_all`", Trait.NO_CHECKPOINTS),
    *_recipe("skip_held", "`lock_all` with `skip_held`", Trait.NO_CHECKPOINTS),
    *_recipe("election", "`election`"),
    *_recipe("tree", "tree lock"),
    _cli("cli", is_fast=True),
    _cli("cli_agent", traits=Trait.AGENT),
    _cli("cli_once", "--once-per", "200ms", "--retry", recipe="once"),
    Way("steps", "`holdfast acquire`", _python("steps", "--kind", "lock"), ("response",), Trait.CALLER_RENEWS),
    _over("http", "renew", "HTTP: acquire and renew", _RENEWED),
    _over("http", "session", "HTTP: session", _SESSION),
    _over("http", "resumable", "`/v1/hold`, resumable", Trait.REQUEST_ID | Trait.ROUTER_RENEWS),
    _over("http", "hang_up", "`/v1/hold`, hang up to release", Trait.HANG_UP | Trait.ROUTER_RENEWS),
    _over("grpc", "renew", "gRPC: `Acquire` and `Renew`", _RENEWED),
    _over("grpc", "keepalive", "gRPC: session by `KeepAlive`", _SESSION, is_fast=False),
    _over("grpc", "attach", "gRPC: session by `Attach`", _SESSION | Trait.ROUTER_RENEWS),
    *_recipe_over("once", "`once`"),
    *_recipe_over("claim", "claim"),
    *_recipe_over("election", "election"),
    *_recipe_over("tree", "tree lock", is_resumable=False),
    Way("redis_py", "Redis protocol: redis-py", _python("over_redis", "--kind", "lock"), ("response",), _REDIS),
    Way("redisson", "Redis protocol: Redisson", _python("over_redis", "--kind", "hash"), ("response",), _REDIS),
    _go("go", "Go client"),
    _go("go_once", "Go client: `Once`", "once"),
    _go("go_election", "Go client: election", "election"),
    _java("java", "Java client"),
    _java("java_once", "Java client: `once`", "once"),
    _java("java_once_without_retry", "Java client: `once`", "once_without_retry"),
    _java("java_election", "Java client: election", "election"),
    _javascript("javascript", "JavaScript client"),
    _javascript("javascript_nonblocking", "JavaScript client, `mayBlock: false`", "--nonblocking"),
    _javascript("javascript_max_step", "JavaScript client, `maxStepMs`", "--max-step"),
    _php("php", "PHP client"),
    _php("php_no_helper", "PHP client without its helper", "--no-helper", traits=Trait.ROUTER_RENEWS),
    _php("php_max_step", "PHP client without its helper, `maxStepMs`", "--no-helper", "--max-step"),
    _ruby("ruby", "Ruby client", traits=Trait.ROUTER_RENEWS),
    _ruby("ruby_max_step", "Ruby client, `max_step`", "--max-step"),
    Way("shell", "shell client", _shell, ("sigterm",), Trait.COMMAND | Trait.NO_CHECKPOINTS, needs=("curl",)),
)
