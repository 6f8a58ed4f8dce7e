"""The output and exit codes of the commands, run as a user runs them (``docs/reference/cli.md``)."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import holdfast as sdk
from holdfast._util.clock import boottime_ms
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.installation import install_command
from tests.cli.processes import gone
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.running import HOLDFAST, environment_in, holdfast


@pytest.fixture
def name() -> str:
    return f"test/{unique_text()}"


async def run(*arguments: str, settings: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Run a command in a thread, so that the test's event loop and client keep running."""
    return await asyncio.to_thread(holdfast, *arguments, environment=settings)


def started(command: list[str], settings: dict[str, str]) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [HOLDFAST, *command], env=settings, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )


# lock


def test_token_increases_between_lock_commands(settings: dict[str, str], name: str) -> None:
    first, second = (
        holdfast("lock", name, "--", "sh", "-c", "echo $HOLDFAST_LOCK_TOKEN", environment=settings) for _ in range(2)
    )
    assert first.returncode == second.returncode == 0, first.stderr + second.stderr
    assert int(first.stdout) < int(second.stdout)


@pytest.mark.long
@pytest.mark.parametrize("command", [["lock"], ["lock", "--once-per", "1h"], ["steal"]], ids=" ".join)
def test_ttl_with_a_unit_is_not_mistaken_for_milliseconds(
    settings: dict[str, str], name: str, command: list[str]
) -> None:
    done = holdfast(*command, name, "--ttl", "50m", "--", "true", environment=settings)
    assert (done.returncode, done.stderr) == (0, "")


def test_command_receives_lock_variables_and_exit_code_is_passed_on(settings: dict[str, str], name: str) -> None:
    script = 'echo $HOLDFAST_LOCK_NAME; holdfast check "$HOLDFAST_LOCK_ID" && exit 7'
    done = holdfast("lock", name, "--", "sh", "-c", script, environment=settings)
    assert (done.returncode, done.stdout) == (7, f"{name}\n"), done.stderr


async def test_lock_wait_timeout_exits_with_75(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async with client.lock(name):
        began = time.monotonic()
        done = await run("lock", name, "--wait", "200ms", "--", "echo", "ran", settings=settings)
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (75, "", 1)
        assert time.monotonic() - began > 0.2
        assert (await run("lock", name, "--wait", "0", "--", "true", settings=settings)).returncode == 75
        assert (await client.get(name)).waiters == 0


async def test_long_wait_prints_current_holder_once(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async with client.lock(name, metadata="ada\a"):
        done = await run("lock", name, "--wait", "4s", "--", "true", settings=settings)
        told, end = done.stderr.splitlines()
        assert re.fullmatch(rf"holdfast: waiting for lock '{name}': held by ada\ufffd for \d s; 1 in the queue", told)
        assert "was not acquired" in end
    async with client.lock(name, shared=True) as lock, client.lock(name, shared=True):
        done = await run("lock", name, "--wait", "3500ms", "--", "true", settings=settings)
        assert f"(token {lock.token}) and 1 more" in done.stderr


async def test_shared_locks_are_held_together(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async with client.lock(name, shared=True):
        assert (await run("lock", name, "--shared", "--wait", "0", "--", "true", settings=settings)).returncode == 0
        assert (await run("lock", name, "--wait", "0", "--", "true", settings=settings)).returncode == 75


async def test_force_release_stops_command(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    running = asyncio.create_task(run("lock", name, "--", "sleep", "60", settings=settings))
    while not (await client.get(name)).held:
        await asyncio.sleep(0.02)
    await client.force_release(name, reason="a test")
    done = await running
    assert done.returncode == 70
    assert "forced" in done.stderr


def test_sigterm_is_forwarded_to_command_and_lock_is_released(
    settings: dict[str, str], name: str, tmp_path: Path
) -> None:
    ready = tmp_path / "ready"
    script = f"trap 'exit 9' TERM; touch {ready}; while :; do sleep 0.02; done"
    with started(["lock", name, "--", "sh", "-c", script], settings) as process:
        wait_until(ready.exists, "the command to run")
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 9
    assert holdfast("lock", name, "--wait", "0", "--", "true", environment=settings).returncode == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1])
async def test_signal_while_waiting_leaves_queue(
    settings: dict[str, str], name: str, client: sdk.Client, number: int
) -> None:
    async with client.lock(name):
        with started(["lock", name, "--", "true"], settings) as process:
            while not (await client.get(name)).waiters:
                await asyncio.sleep(0.02)
            process.send_signal(number)
            assert await asyncio.to_thread(process.wait, 10) == -number
        while (await client.get(name)).waiters:
            await asyncio.sleep(0.02)


@pytest.mark.parametrize(
    ("options", "begins_s"),
    [
        ("--timezone UTC", 0),
        ("--timezone UTC --offset 1h30m", 5400),
        ("--timezone Asia/Kolkata", 66_600),
        ("--timezone UTC --tolerance 12h", 0),
    ],
)
def test_once_a_day_window_follows_its_options(
    settings: dict[str, str], name: str, options: str, begins_s: int
) -> None:
    early_s = 43_200 if "tolerance" in options else 0
    before = time.time()
    arguments = ["lock", name, "--once-per", "1d", *options.split(), "--", "sh", "-c", "echo $HOLDFAST_LOCK_WINDOW"]
    done = holdfast(*arguments, environment=settings)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) % 86_400 == begins_s
    assert before - 86_400 < int(done.stdout) - early_s <= time.time()


def test_command_counts_weekdays_as_cron_does(settings: dict[str, str], name: str) -> None:
    options = ["--schedule", "0 0 * * 5", "--timezone", "UTC"]
    done = holdfast("lock", name, *options, "--", "sh", "-c", "echo $HOLDFAST_LOCK_WINDOW", environment=settings)
    assert done.returncode == 0, done.stderr
    assert time.strftime("%a", time.gmtime(int(done.stdout))) == "Fri"


def test_command_with_a_schedule_runs_once_for_its_latest_time(settings: dict[str, str], name: str) -> None:
    scheduled = int(time.time()) // 3600 * 3600 - 3600
    options = ["--schedule", f"0 {time.gmtime(scheduled).tm_hour} * * *", "--timezone", "UTC"]
    arguments = ["lock", name, *options, "--", "sh", "-c", "echo $HOLDFAST_LOCK_WINDOW"]
    results = [holdfast(*arguments, environment=settings) for _ in range(2)]
    assert [(each.returncode, each.stdout) for each in results] == [(0, f"{scheduled}\n"), (0, "")]


def test_command_that_cannot_start_leaves_its_window_unused(
    settings: dict[str, str], name: str, tmp_path: Path
) -> None:
    scripts = {
        "plain": ("#!/bin/sh\n", 0o644),
        "crlf": ("#!/bin/sh\r\n", 0o755),
        "env": ("#!/usr/bin/env pyhton\n", 0o755),
    }
    for file, (text, mode) in scripts.items():
        (tmp_path / file).write_text(text)
        (tmp_path / file).chmod(mode)
    commands = ["ehco", *(str(tmp_path / file) for file in ("", *scripts)), "echo"]
    runs = [
        holdfast("lock", name, "--once-per", "366d", "--timezone", "UTC", "--", each, "ran", environment=settings)
        for each in commands
    ]
    assert [run.returncode for run in runs] == [127, 126, 126, 127, 127, 0]
    assert runs[-1].stdout == "ran\n"


def test_warning_is_printed_as_one_line(settings: dict[str, str], name: str) -> None:
    done = holdfast("get", name, environment={**settings, "HOLDFAST_TLL": "3"})
    assert (done.returncode, done.stderr) == (0, "holdfast: Holdfast has no variable HOLDFAST_TLL\n")


@pytest.mark.long
def test_ctrl_c_during_startup_prints_no_error(tmp_path: Path) -> None:
    (tmp_path / "rich.py").write_text("raise KeyboardInterrupt")
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    done = holdfast("status", environment={**environment_in(tmp_path), "PYTHONPATH": path})
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_command_is_killed_before_next_holder_acquires_lock(
    settings: dict[str, str], name: str, client: sdk.Client, tmp_path: Path, number: int
) -> None:
    """A killed or stopped holder cannot renew, so its command must have ended when the lease expires."""
    pids = tmp_path / "pid"
    script = f"echo $$ > {pids}.part; mv {pids}.part {pids}; trap '' TERM; while :; do sleep 0.02; done"
    with started(["lock", name, "--ttl", "5s", "--", "sh", "-c", script], settings) as process:
        await asyncio.to_thread(wait_until, pids.exists, "the command to run")
        process.send_signal(number)
        async with client.lock(name, wait=20):
            assert gone(int(pids.read_text()))
        process.kill()


@pytest.mark.long
def test_command_survives_router_restart(name: str, tmp_path: Path) -> None:
    """The connection is down for less than the TTL, so the command is not affected."""
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        settings = {**os.environ, **cluster.environment}
        ready, finish = tmp_path / "ready", tmp_path / "finish"
        script = f"touch {ready}; until [ -e {finish} ]; do sleep 0.1; done; exit 5"
        with started(["lock", name, "--ttl", "60s", "--", "sh", "-c", script], settings) as process:
            wait_until(ready.exists, "the command to run")
            cluster.router.kill()
            cluster.restart_router()
            finish.touch()
            assert process.wait(20) == 5
        assert "free" in holdfast("get", name, environment=settings).stdout


@pytest.mark.guarantee
@pytest.mark.long
def test_command_is_stopped_before_unrenewed_lease_expires(name: str, tmp_path: Path) -> None:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        settings = {**os.environ, **cluster.environment}
        ready = tmp_path / "ready"
        script = f"echo $$ > {ready}.part; mv {ready}.part {ready}; sleep 60"
        # With a shorter TTL, a stall of two seconds during the acquire would rightly keep the command from starting.
        with started(["lock", name, "--ttl", "10s", "--", "sh", "-c", script], settings) as process:
            assert process.stderr is not None
            wait_until(lambda: ready.exists() or process.poll() is not None, "the command to run")
            assert process.poll() is None, process.stderr.read()
            cluster.router.kill()
            last_renewed_before = boottime_ms()
            wait_until(lambda: gone(int(ready.read_text())), "the command to be stopped")
            assert boottime_ms() - last_renewed_before < 10_000
            assert process.wait(20) == 70
            assert "could not be renewed" in process.stderr.read()


# get, list, check, steal, break


async def test_get_list_and_check_report_lock_state(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async with client.lock(f"{name}/a", metadata="me") as lock, client.lock(f"{name}/b", shared=True):
        (shown,) = json.loads((await run("get", f"{name}/a", "--json", settings=settings)).stdout)
        assert (shown["name"], shown["waiters"]) == (f"{name}/a", 0)
        assert [(holder["token"], holder["metadata"]) for holder in shown["holders"]] == [(lock.token, "me")]
        listed = await run("list", name, settings=settings)
        assert [line.split()[0] for line in listed.stdout.splitlines()[1:]] == [f"{name}/a", f"{name}/b"]
        assert (await run("check", f"{name}/a", str(lock.token), settings=settings)).returncode == 0
        assert (await run("check", f"{name}/a", str(lock.token + 1), settings=settings)).returncode == 1
        assert (await run("check", lock.id, settings=settings)).returncode == 0
    assert "free" in (await run("get", f"{name}/a", settings=settings)).stdout
    assert (await run("check", f"{name}/a", "1", settings=settings)).returncode == 1


async def test_window_of_a_job_is_shown_as_a_time(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async with client.once(name, every=365 * 86400, timezone="UTC", retry=True) as job:
        assert "window unused" in (await run("get", name, settings=settings)).stdout
        await job.record_success()
        (mark,) = (await client.get(name)).marks
    shown = time.strftime("containing %Y-%m-%dT%H:%M:%SZ", time.gmtime(mark.value // 1000))
    for command in (["get"], ["list"], ["locks", "history"]):
        assert shown in (await run(*command, name, settings=settings)).stdout


async def test_admin_view_of_locks_matches_tenant_view(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    async def shown(*command: str) -> Any:
        done = await run(*command, "--json", settings=settings)
        assert done.returncode == 0, done.stderr
        (lock,) = json.loads(done.stdout)
        (holder,) = lock["holders"]
        for passing in ("held_for", "remaining", "held_ms", "remaining_ms"):
            holder.pop(passing, None)
        return lock

    lock = await client.session().lock(name, metadata="me", shared=True).acquire()
    seen = await shown("get", name)
    assert seen["holders"][0]["token"] == lock.token
    assert await shown("get", name, "--tenant", "default") == seen
    assert await shown("list", name, "--tenant", "default") == seen
    assert seen["holders"][0]["shared"]
    assert (await run("break", name, "--tenant", "default", settings=settings)).returncode == 0
    assert await lock.lost.wait() == sdk.Reason.FORCED
    with pytest.raises(sdk.LockLost):
        await lock.release()


async def test_steal_runs_a_command_once_the_holder_has_stopped(
    settings: dict[str, str], name: str, client: sdk.Client
) -> None:
    lock = await client.lock(name).acquire()
    token = lock.token
    command = ["steal", name, "--reason", "mine", "--", "sh", "-c", "echo $HOLDFAST_LOCK_TOKEN"]
    stealing = asyncio.create_task(run(*command, settings=settings))
    assert await lock.lost.wait() == sdk.Reason.STOLEN
    assert not lock.held
    assert (await client.get(name)).waiters == 1
    with pytest.raises(sdk.LockLost, match="mine"):
        await lock.release()
    done = await stealing
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > token


async def test_break_frees_lock_for_next_holder(settings: dict[str, str], name: str, client: sdk.Client) -> None:
    lock = await client.lock(name).acquire()
    wrong = await run("break", name, "--token", str(lock.token + 1), settings=settings)
    assert wrong.returncode == 1
    assert lock.held
    assert (await run("break", name, "--reason", "stuck", settings=settings)).returncode == 0
    assert await lock.lost.wait() == sdk.Reason.FORCED
    with pytest.raises(sdk.LockLost, match="stuck"):
        await lock.release()
    async with client.lock(name, wait=5):
        pass
    assert (await run("break", name, settings=settings)).returncode == 1


# Trouble


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["lock", "", "--", "true"], "name"),
        (["lock", "a\nb", "--", "true"], "name"),
        (["lock", "a", "--ttl", "10ms", "--", "true"], "ttl"),
        (["lock", "a", "--ttl", "soon", "--", "true"], "duration"),
        (["lock", "a", "--timezone", "UTC", "--", "true"], "--timezone needs --once-per"),
        (["lock", "a", "--once-per", "1d", "--timezone", "Nowhere/Land", "--", "true"], "Nowhere/Land"),
        (["lock", "a", "--once-per", "1h", "--tolerance", "1h", "--", "true"], "tolerance"),
        (["lock", "a", "--schedule", "@daily", "--", "true"], "--timezone"),
        (["lock", "a", "--schedule", "0 24 * * *", "--timezone", "UTC", "--", "true"], "hour"),
        (["lock", "a", "--once-per", "61m", "--", "true"], "add --timezone UTC"),
        (["lock", "a", "--once-per", "30d", "--timezone", "UTC", "--", "true"], "--schedule @monthly"),
        (["lock", "a", "--schedule", "0 6 1-7 * 1", "--timezone", "UTC", "--", "true"], "--schedule '0 6 * * mon#1'"),
        (["lock", "a", "--schedule", "CRON_TZ=UTC 0 6 * * *", "--", "true"], "--schedule '0 6 * * *' --timezone UTC"),
        (["lock", "a"], "CMD"),
        (["lock", "a", "ls", "-l"], "holdfast lock a -- ls -l"),
        (["lock", "--ttl", "5s", "a", "--shared", "grep", "--wait", "5s"], "--ttl 5s a --shared -- grep --wait 5s"),
        (["lock", "a", "git", "checkout", "--", "b"], "holdfast lock a -- git checkout -- b"),
        (["lock", "a", "-E0", "--ttl=5s", "ls", "-l"], "holdfast lock a -E0 --ttl=5s -- ls -l"),
        (["lock", "a", "--permits", "2", "--", "true"], "No such option: --permits"),
        (["up", "--node", "3", "--", "true"], "No such option: --node"),
        (["steal", "a", "ls", "-l"], "holdfast steal a -- ls -l"),
        (["up", "ls", "-l"], "holdfast up -- ls -l"),
        (["check", "hf1_nonsense"], "LockID"),
        (["check", "a", "b"], "TOKEN"),
        (["bench", "--concurrency", "0"], "concurrency"),
        (["nonsense"], "nonsense"),
    ],
)
def test_invalid_arguments_exit_with_64(settings: dict[str, str], arguments: list[str], says: str) -> None:
    done = holdfast(*arguments, environment=settings)
    assert done.returncode == 64, done.stderr
    assert says in done.stderr


def test_command_without_options_needs_no_double_dash(settings: dict[str, str], name: str) -> None:
    assert holdfast("lock", name, "--ttl", "5s", "echo", "ran", environment=settings).stdout == "ran\n"


def test_version_option_prints_version() -> None:
    done = holdfast("--version")
    assert (done.returncode, done.stdout) == (0, f"holdfast {sdk.__version__}\n")


@pytest.mark.long
@pytest.mark.parametrize(
    ("package", "extra", "command"),
    [
        ("typer", "cli", ["lock", "a", "--", "true"]),
        ("rich", "cli", ["status"]),
        ("pysyncobj", "server", ["up", "--", "true"]),
        ("pysyncobj", "server", ["node", "run", "--data", "none"]),
        ("pysyncobj", "server", ["router", "--formation", "none"]),
    ],
)
def test_missing_extra_error_shows_install_command(
    tmp_path: Path, package: str, extra: str, command: list[str]
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        f"""
from importlib.machinery import PathFinder
find = PathFinder.find_spec
PathFinder.find_spec = lambda name, *others: None if name == {package!r} else find(name, *others)
"""
    )
    path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    done = holdfast(*command, environment={**environment_in(tmp_path), "PYTHONPATH": path})
    assert (done.returncode, done.stderr.count("\n")) == (78, 1), done.stderr
    assert install_command(extra) in done.stderr


@pytest.mark.long
async def test_non_ascii_output_is_escaped_on_ascii_terminal(
    settings: dict[str, str], name: str, client: sdk.Client
) -> None:
    settings = {**settings, "PYTHONIOENCODING": "ascii"}
    async with client.lock(f"{name}/é☃", metadata="Zoë"):
        listed = await run("list", name, settings=settings)
        assert listed.returncode == 0, listed.stderr
        head, row = listed.stdout.splitlines()
        assert row.startswith(f"{name}/\\xe9\\u2603  ")
        assert head.index("owner") == row.index("Zo\\xeb")
        (shown,) = json.loads((await run("list", name, "--json", settings=settings)).stdout)
        assert (shown["name"], shown["holders"][0]["metadata"]) == (f"{name}/é☃", "Zoë")


@pytest.mark.parametrize("command", [["tenant", "create", "acme"], ["upgrade", "--yes"]])
def test_operator_command_without_an_operator_key_says_which_variable_to_set(
    settings: dict[str, str], command: list[str]
) -> None:
    done = holdfast(*command, environment={**settings, "HOLDFAST_OPERATOR_KEY": ""})
    assert (done.returncode, "set HOLDFAST_OPERATOR_KEY" in done.stderr) == (77, True), done.stderr
    keyless = holdfast(*command, environment={**settings, "HOLDFAST_OPERATOR_KEY": "", "HOLDFAST_API_KEY": ""})
    assert (keyless.returncode, "set HOLDFAST_OPERATOR_KEY" in keyless.stderr) == (78, True), keyless.stderr


def test_lock_is_released_when_command_is_not_found(settings: dict[str, str], name: str) -> None:
    assert holdfast("lock", name, "--", "no-such-command", environment=settings).returncode == 127
    assert holdfast("lock", name, "--wait", "0", "--", "true", environment=settings).returncode == 0


@pytest.mark.parametrize("command", [["status"], ["get", "a"], ["lock", "a", "--", "true"], ["bench"]])
@pytest.mark.long
def test_wrong_key_and_unreachable_router_and_missing_settings_each_have_their_own_exit_code(
    settings: dict[str, str], tmp_path: Path, command: list[str]
) -> None:
    denied = holdfast(*command, environment={**settings, "HOLDFAST_API_KEY": "hf_wrong", "HOLDFAST_OPERATOR_KEY": ""})
    assert (denied.returncode, "API key" in denied.stderr) == (77, True), denied.stderr
    nobody = holdfast(*command, environment={**settings, "HOLDFAST_URL": "holdfast://127.0.0.1:1"})
    assert nobody.returncode == 69, nobody.stderr
    unset = holdfast(*command, environment=environment_in(tmp_path))
    assert (unset.returncode, "holdfast up" in unset.stderr) == (78, True), unset.stderr
    odd = holdfast(*command, environment={**settings, "HOLDFAST_URL": "http://127.0.0.1"})
    assert odd.returncode == 78, odd.stderr


# bench


@pytest.fixture(scope="module")
def replicated() -> Iterator[dict[str, str]]:
    """Yield the settings of a three-node cluster, so that messages between nodes are measured too."""
    with LocalCluster() as cluster:
        yield {**os.environ, **cluster.environment}


@pytest.mark.parametrize(
    ("mode", "processes"),
    [
        ("cycle", "1"),
        pytest.param("cycle", "2", marks=pytest.mark.long),
        pytest.param("contended", "1", marks=pytest.mark.long),
        ("contended", "2"),
    ],
)
def test_bench_prints_consistent_json_results(replicated: dict[str, str], mode: str, processes: str) -> None:
    options = ["--seconds", "3", "--concurrency", "8", "--mode", mode, "--processes", processes, "--json"]
    done = holdfast("bench", *options, environment=replicated)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["errors"] == {}
    assert report["cycles"] > 0
    assert report["cycles_per_s"] == pytest.approx(report["cycles"] / 3, rel=0.3)
    assert 0 < report["acquire_ms"]["p50"] <= report["acquire_ms"]["p99"] <= report["acquire_ms"]["max"]
    assert (report["handoff_ms"] is not None) == (mode == "contended")
    cpu = report["cpu_us_per_cycle"]
    assert cpu["total"] == pytest.approx(cpu["client"] + cpu["router"] + cpu["nodes"], abs=0.3)
    assert cpu["nodes"] > 0
    work = report["work"]
    # Eight at once in two groups; a commit is written by three nodes, and none of it is done for nothing.
    assert 1 <= work["operations_per_entry"] <= 16
    assert 0.1 < work["syncs"] < 10
    assert work["messages"] > work["syncs"]
    assert work["calls"] > work["messages"] / 8
    assert work["written_bytes"] > 200
    assert (report["nodes"], report["groups"]) == (3, 2)


@pytest.mark.long
def test_bench_prints_human_readable_results(settings: dict[str, str]) -> None:
    done = holdfast("bench", "--seconds", "0.3", "--concurrency", "4", environment=settings)
    assert done.returncode == 0, done.stderr
    for word in ("cycles", "acquire", "CPU", "machine", "version"):
        assert word in done.stdout
